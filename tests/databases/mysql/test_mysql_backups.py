"""The manual's procedures for MySQL's backups and replicas work while orders run.

`COPIES=10` makes ten copies of each kind instead of one.
"""

# ruff: noqa: T201 - with -s, a long run shows what it has covered

import os
import shutil
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from itertools import count
from unittest.mock import patch

import pytest

from databases.banks import Bank, BanksRig, new_database, transfer
from databases.deciders import instead_of_first_commit
from databases.dialects import OnMysql
from manual import ROOT, blocks
from polling import WAIT_S, until
from raytx import DefiniteError
from raytx.actors.runtime.databases.mysql.connection import MysqlConnection

COPIES = int(os.environ.get("COPIES", "1"))
CUSTOMERS = 4
PAGE = (ROOT / "docs/how-to/mysql.md").read_text()
COMMANDS = "".join(blocks("console", PAGE)).split("$ ")
MYSQL = OnMysql()
ERRORS = """SELECT max(last_error_message)
FROM performance_schema.replication_applier_status_by_worker"""
HAS_STOPPED = "SELECT service_state = 'OFF' FROM performance_schema.replication_applier_status"


def shell(server, command, cwd=None, **variables):
    """Run a command whose clients reach only this server, whatever any option file says."""
    clients = "".join(
        f'{name}() {{ command {name} --no-defaults -uroot --socket={server.socket} "$@"; }}; '
        for name in ("mysql", "mysqldump", "mysqlbinlog")
    )
    words = ["bash", "-o", "pipefail", "-c", clients + command]
    subprocess.run(words, cwd=cwd, env=os.environ | variables, timeout=WAIT_S, check=True)


def command_with(fragment):
    (command,) = (one for one in COMMANDS if fragment in one)
    return command


class Site:
    """A primary with the databases of two banks."""

    def __init__(self, new_server, rig):
        self.new_server = new_server
        self.rig = rig
        self.primary = rig.server
        self.names = [MYSQL.sql(url, "SELECT DATABASE()") for url in rig.urls]
        self.committed = []
        for bank, name in zip((rig.east, rig.west), self.names, strict=True):
            bank.url = lambda name=name: MYSQL.url_of(self.primary, name)
        assert rig.run(transfer, 0).committed
        self.primary.sql("CREATE USER replica IDENTIFIED BY 'secret'")
        self.primary.sql("GRANT REPLICATION SLAVE ON *.* TO replica")
        shell(self.primary, command_with("INSTALL PLUGIN"))

    @contextmanager
    def under_load(self, accepts=""):
        def order(account):
            for amount in [1, -1] * 10_000:
                if stop.wait(0.05):
                    return
                try:
                    code = self.rig.run(transfer, amount, account).code
                except DefiniteError as error:
                    code = error.code
                assert code in ("", accepts)
                self.committed.extend([] if code else [amount])

        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            customers = [pool.submit(order, account) for account in range(CUSTOMERS)]
            try:
                self.await_orders(customers)
                yield
                self.await_orders(customers)
            finally:
                stop.set()
                for customer in customers:
                    customer.result()

    def await_orders(self, customers):
        before = len(self.committed)
        until(lambda: len(self.committed) > before + 8 or any(one.done() for one in customers))

    @contextmanager
    def with_prepared_orders(self):
        """Delay the load's commits, as a slow network would."""

        def finish_later(*values, **options):
            has_begun.set()
            assert may_go_on.wait(WAIT_S)
            return finish(*values, **options)

        finish = MysqlConnection.finish
        has_begun = threading.Event()
        may_go_on = threading.Event()
        with patch.object(MysqlConnection, "finish", finish_later):
            try:
                assert has_begun.wait(WAIT_S)
                yield
            finally:
                may_go_on.set()

    @contextmanager
    def clone(self, **settings):
        """Yield a server that has not been started."""
        server = self.new_server(**settings)
        try:
            folder = str(server.directory / "data")
            shell(self.primary, command_with("CLONE").replace("/backups/monday", folder))
            yield server
        finally:
            server.__exit__()

    def follow(self, replica):
        address = f"'127.0.0.1', SOURCE_PORT = {self.primary.sql('SELECT @@port')}"
        shell(replica, command_with("SOURCE_HOST").replace("'db2'", address))
        shell(replica, command_with("START REPLICA"))

    def catch_up(self, replica):
        """Return the error with which the replica has stopped, if any.

        A running replica also shows an error for a moment, whenever its filter skips a table.
        """
        done = self.primary.sql("SELECT @@gtid_executed")
        has_all = f"SELECT GTID_SUBSET('{done}', @@gtid_executed)"
        until(lambda: replica.sql(has_all) or replica.sql(HAS_STOPPED))
        if replica.sql(has_all):
            return None
        error = replica.sql(ERRORS)
        assert error, "the replica has stopped without an error"
        return error

    def rows_of(self, server):
        tables = (f"{name}.{one}" for name in self.names for one in ("accounts", "raytx_receipts"))
        return [sorted(MYSQL.rows(server.url, f"TABLE {table}")) for table in tables]

    def check_recovery(self, copy):
        rows = self.rows_of(self.primary)
        moment = int(time.time()) + 1
        until(lambda: time.time() > moment)
        assert self.rig.run(transfer, 1, 8).committed
        text = time.strftime("%F %T", time.localtime(moment))
        shell(copy, command_with("mysqlbinlog"), self.primary.directory / "data", TIME=text)
        assert self.rows_of(copy) == rows != self.rows_of(self.primary)
        assert copy.sql("XA RECOVER") is None

    def check_copy(self, copy):
        assert self.rows_of(copy) == self.rows_of(self.primary)
        assert copy.sql("XA RECOVER") is None


@pytest.fixture
def site(new_mysql, tmp_path):
    def new_server(**settings):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        gtids = {"gtid_mode": "ON", "enforce_gtid_consistency": "ON"}
        return new_mysql(port=port, server_id=next(ids), **gtids, **settings)

    if not (shutil.which("mysqlbinlog") or os.environ.get("CI")):
        pytest.skip("MySQL's client programs are not installed")
    ids = count(1)
    with new_server() as primary, BanksRig(primary, tmp_path / "data") as rig:
        yield Site(new_server, rig)


@contextmanager
def with_a_late_commit():
    """Delay a commit that decides, as `with_prepared_orders` does for the others."""

    def commit_later(_lane, commit):
        assert may_go_on.wait(WAIT_S)
        return commit()

    may_go_on = threading.Event()
    with instead_of_first_commit(commit_later) as seen:
        try:
            until(lambda: seen)
            yield
        finally:
            may_go_on.set()


def copies(site):
    """Yield running clones. The last one is certain to have a prepared transaction."""
    for number in range(COPIES, 0, -1):
        with ExitStack() as stack:
            with site.under_load(), nullcontext() if number > 1 else site.with_prepared_orders():
                copy = stack.enter_context(site.clone())
            copy.start()
            prepared = MYSQL.rows(copy.url, "XA RECOVER")
            print(f"a clone has {len(prepared)} prepared after {len(site.committed)} orders")
            assert prepared or number > 1
            yield copy


def test_a_replica_from_a_clone_catches_up(site):
    for replica in copies(site):
        with site.under_load():
            site.follow(replica)
        assert not site.catch_up(replica)
        site.check_copy(replica)


def test_a_clone_is_recovered_to_a_point_in_time(site):
    for copy in copies(site):
        site.check_recovery(copy)


def test_a_replica_from_an_ordinary_dump_stops(site, tmp_path):
    with site.new_server() as replica:
        with site.under_load(), site.with_prepared_orders():
            names = " ".join(site.names)
            shell(site.primary, f"mysqldump --single-transaction -B {names} > dump", tmp_path)
        shell(replica, "mysql < dump", tmp_path)
        site.follow(replica)
        assert "XAER_NOTA" in site.catch_up(replica)


def test_a_replica_from_an_ordinary_dump_catches_up_if_its_database_commits_last(
    site, server, tmp_path
):
    """The other bank prepares on PostgreSQL, so the orders stay open for as long as usual."""
    with site.new_server() as replica:
        site.rig.stop()
        site.rig.east.commits_last = True
        site.rig.west = Bank("west", new_database(server))
        site.rig.data = tmp_path / "with a decider"
        assert site.rig.run(transfer, 0).committed
        names = " ".join(site.names)
        for number in range(COPIES):
            MYSQL.sql(replica.url, "STOP REPLICA; RESET REPLICA ALL; RESET BINARY LOGS AND GTIDS")
            with site.under_load():
                with nullcontext() if number % 2 else with_a_late_commit():
                    shell(
                        site.primary, f"mysqldump --single-transaction -B {names} > dump", tmp_path
                    )
                shell(replica, "mysql < dump", tmp_path)
                site.follow(replica)
            assert not site.catch_up(replica)
            site.check_copy(replica)
            print(f"replica {number + 1} has caught up after {len(site.committed)} orders")


def test_a_dump_during_a_pause_seeds_a_replica_and_a_recovery(site, tmp_path):
    def for_each_bank(fragment):
        for name in ("east", "west"):
            command = command_with(fragment).replace("wallet", name)
            shell(site.primary, command, RAYTX_DATA=str(site.rig.data))

    with site.new_server() as copy:
        for number in range(COPIES):
            with site.under_load(accepts="E_PAUSED"):
                for_each_bank("raytx pause")
                shell(site.primary, command_with("XA RECOVER"))
                dump = command_with("mysqldump").replace("wallet", " ".join(site.names), 1)
                shell(site.primary, dump, tmp_path)
                for_each_bank("raytx resume")
            for is_replica in (False, True):
                MYSQL.sql(copy.url, "STOP REPLICA; RESET REPLICA ALL; RESET BINARY LOGS AND GTIDS")
                shell(copy, "mysql < wallet.sql", tmp_path)
                if is_replica:
                    site.follow(copy)
                    assert not site.catch_up(copy)
                    site.check_copy(copy)
                else:
                    site.check_recovery(copy)
            print(f"dump {number + 1} is right after {len(site.committed)} orders")


def test_a_filtered_replica_needs_the_receipts(site):
    with site.clone() as replica:
        replica.start()
        shell(replica, command_with("FILTER"))
        with site.under_load():
            site.follow(replica)
        assert site.rig.run(transfer, 1, 8).committed
        assert not site.catch_up(replica)
        own = site.rows_of(replica)
        its = site.rows_of(site.primary)
        assert own[1::2] == its[1::2]
        assert own[::2] != its[::2]
        by_database = "CHANGE REPLICATION FILTER REPLICATE_DO_DB = (reports)"
        MYSQL.sql(replica.url, f"STOP REPLICA; {by_database}")
        site.follow(replica)
        assert site.rig.run(transfer, 1, 8).committed
        assert "XA" in site.catch_up(replica)


def test_after_a_switchover_the_old_primary_follows_the_new_one(site):
    with site.clone(super_read_only="ON") as replica:
        replica.start()
        site.follow(replica)
        for number in range(COPIES, 0, -1):
            with site.under_load():
                with nullcontext() if number > 1 else site.with_prepared_orders():
                    shell(site.primary, command_with("super_read_only"))
                    shell(site.primary, command_with("PROCESSLIST"))
                    written = site.primary.sql("SELECT @@gtid_executed")
                assert not site.catch_up(replica)
                print(f"a switchover has {len(MYSQL.rows(replica.url, 'XA RECOVER'))} prepared")
                shell(replica, command_with("RESET REPLICA"))
                site.primary, replica = replica, site.primary  # noqa: PLW2901
            assert replica.sql("SELECT @@gtid_executed") == written
            site.follow(replica)
            assert not site.catch_up(replica)
            site.check_copy(replica)
        east, _, west, _ = site.rows_of(replica)
        totals = [sum(balance for _, balance in rows) - 1_000 for rows in (east, west)]
        assert totals == [-sum(site.committed), sum(site.committed)]
        site.rig.stop()
