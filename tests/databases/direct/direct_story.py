"""A shop with only direct steps keeps exact books on Ray through kills, cut commits and a failover.

Run it with `pytest -s tests/databases/direct/direct_story.py`. It also reloads the app under load.
The servers have their default settings, so PostgreSQL has no prepared transactions.
"""

# ruff: noqa: T201 - with -s, the story shows what it has covered

import json
import shutil
import socket
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count, islice
from pathlib import Path

import pytest

from databases import direct_shop
from databases.bank_runs import kill, rows_of
from databases.dialects import OnMysql, sql
from databases.direct_shop import ITEMS, PAYMENTS, SCHEMA, UNITS, Order, at_provider
from integration.user_programs import kill_deployment, run_raytx
from polling import WAIT_S, until
from raytx import connect
from raytx.testing.postgres_server import PostgresServer
from samples import sample
from silencing_proxy import SilencingProxy, socket_of

pytestmark = pytest.mark.needs_ray

CALLERS = 8
ORDERS_BETWEEN_FAULTS = 16
VICTIMS = sample(
    ("worker", "shard-0", "service-ordering"),
    long=("worker", "service-catalog", "shard-0", "service-ordering", "log", "service-acquirer"),
)
JOURNALS = {
    "": ["created", "taken", "paid"],
    "DECLINED": ["created", "taken", "DECLINED", "returned"],
    "SOLD_OUT": ["created", "SOLD_OUT"],
}


class PostgresPair(ExitStack):
    """A primary with a synchronous standby."""

    COMMIT = b"; COMMIT"

    def __init__(self):
        super().__init__()
        self.primary = self.enter_context(PostgresServer())
        self.standby = self.enter_context(PostgresServer(empty=True))
        self.standby.follow(self.primary, synchronous=True)
        self.proxy = self.enter_context(SilencingProxy(socket_of(self.primary)))
        self.url = self.proxy.postgres_url()
        assert self.primary.sql("SHOW max_prepared_transactions") == "0"

    def fail_over(self):
        self.primary.stop()
        self.standby.promote()
        self.primary = self.standby
        self.proxy.target = socket_of(self.primary)


class MysqlPair(ExitStack):
    """A source with a semisynchronous replica, for which it never stops waiting."""

    COMMIT = b"ONE PHASE"

    def __init__(self, new_mysql):
        super().__init__()
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        both = {"gtid_mode": "ON", "enforce_gtid_consistency": "ON"}
        both |= {"sync_binlog": "1", "innodb_flush_log_at_trx_commit": "1"}
        self.primary = self.enter_context(new_mysql(port=port, server_id=1, **both))
        self.standby = self.enter_context(new_mysql(server_id=2, **both))
        self._replicate(port)
        self.proxy = self.enter_context(SilencingProxy(self.primary.socket))
        self.url = f"mysql://root@127.0.0.1:{self.proxy.port}/test?ssl_mode=DISABLED"

    def fail_over(self):
        self.primary.stop()
        self.standby.sql("STOP REPLICA IO_THREAD")
        until(self._unapplied, None)
        sql(self.standby.url, "STOP REPLICA; RESET REPLICA ALL")
        self.primary = self.standby
        self.proxy.target = self.primary.socket

    def _unapplied(self):
        """Return what the replica has yet to apply, with the state of its threads, or None."""
        received = "received_transaction_set FROM performance_schema.replication_connection_status"
        missing = self.standby.sql(f"SELECT GTID_SUBTRACT((SELECT {received}), @@gtid_executed)")
        if not missing:
            return None
        workers = "performance_schema.replication_applier_status_by_worker"
        questions = (f"SELECT last_error_message FROM {workers}", "SHOW PROCESSLIST")
        return missing, [OnMysql().rows(self.standby.url, question) for question in questions]

    def _replicate(self, port):
        for server, role in ((self.primary, "source"), (self.standby, "replica")):
            server.sql(f"INSTALL PLUGIN rpl_semi_sync_{role} SONAME 'semisync_{role}.so'")
            server.sql(f"SET GLOBAL rpl_semi_sync_{role}_enabled = ON")
            server.sql("RESET BINARY LOGS AND GTIDS")
        self.primary.sql("SET GLOBAL rpl_semi_sync_source_timeout = 86400000")
        source = f"SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port}, SOURCE_AUTO_POSITION = 1"
        self.standby.sql(f"CHANGE REPLICATION SOURCE TO {source}, SOURCE_SSL = 1")
        self.standby.sql("START REPLICA USER = 'root'")
        clients = "SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_source_clients'"
        until(lambda: OnMysql().rows(self.primary.url, clients)[0][1], "1")


def order_of(number):
    return Order(
        number=number,
        item=number % ITEMS,
        count=UNITS + 1 if number % 7 == 0 else 1 + number % 3,
        is_declined=number % 5 == 0,
        sleeps=number % 3 == 0,
    )


def code_of(order):
    if order.count > UNITS:
        return "SOLD_OUT"
    return "DECLINED" if order.is_declined else ""


class ShopLoad:
    """Places orders, and remembers the code of each outcome."""

    def __init__(self):
        self.codes = {}
        self.numbers = count()

    def submit(self, client, number):
        order = order_of(number).model_dump()
        return client.submit("place", order, key=str(number), deadline_ms=2 * WAIT_S * 1_000)

    def place(self, client, number):
        self.codes[number] = self.submit(client, number).applied().answer(WAIT_S).code

    @contextmanager
    def running(self, client):
        def call():
            while not stop.is_set():
                self.place(client, next(self.numbers))

        stop = threading.Event()
        with ThreadPoolExecutor(CALLERS) as pool:
            callers = [pool.submit(call) for _ in range(CALLERS)]
            try:
                yield
            finally:
                stop.set()
            for caller in callers:
                caller.result()

    def await_orders(self):
        due = len(self.codes) + ORDERS_BETWEEN_FAULTS
        until(lambda: len(self.codes) >= due)


def cut_commits(pair, *, are_delivered):
    """Close the connections once a commit has been sent. Return how many commits were under way."""
    links = pair.proxy.open_links()
    for link in links:
        link.passes_trigger = are_delivered
        link.trigger = pair.COMMIT
    until(lambda: any(link.trigger is None for link in links))
    for link in links:
        link.close()
    return sum(link.trigger is None for link in links)


def lock_every_row(url):
    for table in ("stock", "journal", "raytx_receipts"):
        rows_of(url, f"SELECT 1 FROM {table} FOR UPDATE")


def check_books(url, codes):
    orders = [order_of(number) for number in sorted(codes)]
    assert codes == {order.number: code_of(order) for order in orders}
    journals = defaultdict(list)
    for _, number, what in rows_of(url, "SELECT id, number, what FROM journal"):
        journals[number].append(what)
    # Two services undo their steps independently.
    ended = {number: lines[:2] + sorted(lines[2:]) for number, lines in journals.items()}
    assert ended == {number: JOURNALS[code] for number, code in codes.items()}
    paid = [order for order in orders if not code_of(order)]
    sold = [sum(order.count for order in paid if order.item == item) for item in range(ITEMS)]
    left = [(item, UNITS - units) for item, units in enumerate(sold)]
    assert rows_of(url, "SELECT * FROM stock") == left
    payments = at_provider("SELECT number, state FROM payments ORDER BY number")
    assert payments == [(order.number, "paid") for order in paid]


@pytest.fixture(params=["postgres", "mysql"])
def pair(request, postgres_installed):
    is_mysql = request.param == "mysql"
    with MysqlPair(request.getfixturevalue("new_mysql")) if is_mysql else PostgresPair() as made:
        sql(made.primary.url, SCHEMA)
        yield made


@pytest.fixture
def raytx(pair, tmp_path, monkeypatch):
    def command(*words):
        return run_raytx(code, *words, "--data", tmp_path / "data")

    code = tmp_path / "code"
    code.mkdir()
    shutil.copy(Path(direct_shop.__file__), code)
    monkeypatch.setenv("RAYTX_ORDERING_URL", pair.url)
    monkeypatch.setenv("RAYTX_CATALOG_URL", pair.url)
    monkeypatch.setenv("PAYMENTS_FILE", str(tmp_path / "payments.db"))
    at_provider(PAYMENTS)
    yield command
    command("down")


def test_the_books_are_exact_and_a_dead_deployment_locks_no_row(pair, raytx, tmp_path):
    data = tmp_path / "data"
    load = ShopLoad()
    cuts = Counter()
    raytx("up", "--app", "direct_shop:app", "--no-dashboard")
    with connect(data, start=False) as client:
        with load.running(client):
            load.await_orders()
            for victim in VICTIMS:
                kill(client, victim)
                load.await_orders()
            for are_delivered in (True, False) * sample(1, long=3):
                cuts[are_delivered] += cut_commits(pair, are_delivered=are_delivered)
                load.await_orders()
            raytx("reload")
            load.await_orders()
            pair.fail_over()
            load.await_orders()
        last = {number: load.submit(client, number) for number in islice(load.numbers, 100)}
        taken = f"SELECT count(*) FROM journal WHERE what = 'taken' AND number >= {min(last)}"
        until(lambda: sql(pair.primary.url, taken))
        kill_deployment(data)
        for handle in last.values():
            client.abandon(handle)
    lock_every_row(pair.primary.url)
    open_steps = sql(pair.primary.url, "SELECT count(*) FROM raytx_receipts WHERE execution = -1")
    assert open_steps > 0
    raytx("up", "--app", "direct_shop:app", "--no-dashboard")
    with connect(data, start=False) as client, ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(partial(load.place, client), last))
    check_books(pair.primary.url, load.codes)
    assert json.loads("".join(raytx("audit", "--json")))["ok"]
    print(f"\noutcomes: {Counter(load.codes.values())}; open steps while dead: {open_steps}")
    print(f"commits cut after they were delivered: {cuts[True]}; before: {cuts[False]}")
