"""Replicas with workers keep exact books, whatever hits a database that commits last.

Run it by name, with -s to see what the faults have hit. Each fault waits until a proxy has held
back a COMMIT, or the answer to one.
"""

import os
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count

import pytest

from databases.bank_runs import pid_of, rows_of
from databases.deciders import DECIDING_SEAL
from databases.dialects import new_database, sql
from polling import WAIT_S, until
from raytx import connect
from raytx.admin.audit.auditor import audit
from raytx.deploy.start_stop import bring_down
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.replica_set import ReplicaSet
from raytx.testing.postgres_server import PostgresServer
from raytx.wire.messages import first_execution
from replicas.card_files import calls_in
from replicas.deciding_books import KINDS, ShopBooks, kind_of
from samples import sample
from signals import innermost_pid, send_signal
from silencing_proxy import SilencingProxy, socket_of
from tests.story_output import say

pytestmark = pytest.mark.needs_ray

CALLERS = 8
ORDERS_BETWEEN_FAULTS = 14
SHARDS = ("shard-0", "shard-1")
# The processes that are killed together.
VICTIMS = sample(
    [("worker",), (*SHARDS, "service-stock")],
    long=[
        ("worker",),
        ("service-stock",),
        SHARDS,
        ("service-wallets",),
        ("log",),
        (*SHARDS, "log"),
        (*SHARDS, "service-stock"),
    ],
)
ITEMS = 8
STOCK_SCHEMA = f"""
CREATE TABLE stock AS SELECT id, 0 AS sold FROM generate_series(0, {ITEMS - 1}) id;
ALTER TABLE stock ADD PRIMARY KEY (id);
CREATE TABLE sales (id serial PRIMARY KEY, name text NOT NULL)"""
WALLETS_SCHEMA = "CREATE TABLE payments (sale int NOT NULL, name text NOT NULL)"
PREPARING = b"PREPARE TRANSACTION"
PREPARED = "SELECT count(*) FROM pg_prepared_xacts"
RECEIPTS = "SELECT txn, execution FROM raytx_receipts WHERE execution > 0"
WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
# A question tries to insert a tombstone, which a receipt prevents, or later replaces.
NOTE_QUESTIONS = """
CREATE TABLE questions (txn text, up_to bigint);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN INSERT INTO questions VALUES (NEW.txn, -NEW.execution); RETURN NEW; END';
CREATE TRIGGER note BEFORE INSERT ON raytx_receipts
FOR EACH ROW WHEN (NEW.execution < 0) EXECUTE FUNCTION note()"""


class StockServers(ExitStack):
    """A primary with a synchronous standby, behind a proxy. They can prepare, too."""

    def __init__(self):
        super().__init__()
        settings = {"max_prepared_transactions": "64", "fsync": "off"}
        self.primary = self.enter_context(PostgresServer(**settings))
        self.standby = self.enter_context(PostgresServer(empty=True, **settings))
        sql(self.primary.url, STOCK_SCHEMA)
        self.standby.follow(self.primary, synchronous=True)
        self.proxy = self.enter_context(SilencingProxy(socket_of(self.primary)))
        self.counts = Counter()

    @contextmanager
    def holding(self, *, answers, seal=DECIDING_SEAL):
        """Hold back seals or their answers; yield their links, and let them go on afterwards."""
        links = self.proxy.open_links()
        for link in links:
            link.passes_trigger = answers
            link.trigger = seal
        until(lambda: any(link.trigger is None for link in links))
        held = [link for link in links if link.trigger is None]
        for link in links:
            link.trigger = None
        if answers:
            until(lambda: any(link.holds_answer for link in held))
        if seal == DECIDING_SEAL:
            self.counts["held answers" if answers else "held commits"] += len(held)
        yield held
        for link in links:
            link.resume()

    def cut(self, *, answers):
        with self.holding(answers=answers) as links:
            for link in links:
                link.close()
        self.counts["cut answers" if answers else "cut commits"] += len(links)

    def fail_over(self):
        self.primary.stop()
        self.standby.promote()
        self.primary, self.standby = self.standby, self.primary
        self.proxy.target = socket_of(self.primary)

    def fail_over_during_a_wait(self):
        """A commit whose wait for the standby is ended becomes visible, and is then lost."""
        self.primary.hold_replication()
        # The standby may already have a commit that began to wait earlier.
        is_later = f"query_start > '{self.primary.sql('SELECT now()')}'"
        ends = f"SELECT count(pg_terminate_backend(pid, 60000)) {WAITING} AND {is_later}"
        # The server shows only the first kilobyte of a statement.
        until(lambda: self.primary.sql(f"{ends} AND query ~ 'raytx_seal|INTO raytx_receipts V'"))
        until(lambda: self.primary.sql(f"SELECT count(*) {WAITING} AND query LIKE '%(tombstone)%'"))
        visible = set(rows_of(self.primary.url, RECEIPTS))
        self.fail_over()
        lost = visible - set(rows_of(self.primary.url, RECEIPTS))
        self.counts["visible commits lost with the primary"] += len(lost)

    def answers(self):
        """A new shard asks about all executions before the first one of its epoch."""
        counts = Counter()
        receipts = dict(rows_of(self.primary.url, RECEIPTS))
        for transaction, up_to in rows_of(self.primary.url, "SELECT DISTINCT * FROM questions"):
            is_new_shard = any(up_to == first_execution(epoch) - 1 for epoch in range(1, 100))
            has_committed = 0 < receipts.get(transaction, 0) <= up_to
            answer = "decisions found" if has_committed else "tombstones"
            counts[f"{answer} for {'a new shard' if is_new_shard else 'the service'}"] += 1
        return counts


class MixedOrders:
    """Places orders of every kind, and remembers their outcomes."""

    def __init__(self, client):
        self.client = client
        self.outcomes = {}
        self._numbers = count()
        self._callers = []

    @contextmanager
    def running(self):
        def call():
            while not stop.is_set():
                self._place(next(self._numbers))

        stop = threading.Event()
        with ThreadPoolExecutor(CALLERS) as pool:
            self._callers = [pool.submit(call) for _ in range(CALLERS)]
            try:
                self.await_orders("started")
                yield
            finally:
                stop.set()
            for caller in self._callers:
                caller.result()

    def await_orders(self, step):
        def has_enough():
            for caller in self._callers:
                assert not caller.done(), caller.exception()
            return self._patient_orders() >= due

        due = self._patient_orders() + ORDERS_BETWEEN_FAULTS
        until(has_enough)
        say(f"{step}: {len(self.outcomes)} orders")

    def _patient_orders(self):
        """Count the orders that can end only while the databases work."""
        return sum(len(KINDS[kind_of(name)][1]) == 1 for name in self.outcomes.copy())

    def _place(self, number):
        draw = random.Random(number)
        kind = draw.choice(list(KINDS))
        name = f"{kind}-{number}"
        basket = {"name": name, "item": draw.randrange(ITEMS), **KINDS[kind][0]}
        limit = {"deadline_ms": draw.randint(50, 1_500)} if kind == "hurried" else {}
        handle = self.client.submit("buy", basket, key=name, **limit)
        if kind == "cancelled":
            time.sleep(draw.uniform(0, 0.5))
            handle.cancel()
        outcome = handle.outcome(WAIT_S)
        self.outcomes[name] = outcome.code, outcome.value if outcome.committed else None


@pytest.fixture
def stock(postgres_installed, monkeypatch):
    with StockServers() as servers:
        monkeypatch.setenv("RAYTX_STOCK_URL", servers.proxy.postgres_url())
        monkeypatch.setenv("STOCK_WORKERS", "2")
        yield servers


@pytest.fixture
def replicas(stock, tmp_path, monkeypatch):
    """The log shares its server with the wallets."""
    (tmp_path / "charges").mkdir()
    monkeypatch.setenv("CHARGES", str(tmp_path / "charges"))
    with PostgresServer(max_prepared_transactions="64", fsync="off") as server:
        monkeypatch.setenv("RAYTX_WALLETS_URL", new_database(server, WALLETS_SCHEMA))
        with ReplicaSet(server.url, "deciding_shop:app", tmp_path, ["--shards", "2"]) as made:
            made.add(2)
            sql(stock.primary.url, NOTE_QUESTIONS)
            yield made


def process_of(replica, client, actor):
    """An actor reports its pid within its machine's namespace, where it differs from ours."""
    inner = until(partial(pid_of, client, actor))
    for process in replica.processes():
        with suppress(OSError):
            if innermost_pid(process.pid) == inner != process.pid:
                return process
    raise AssertionError(f"the active replica has no process of {actor}")


def harm_processes_and_connections(orders, stock, replicas):
    for victims in VICTIMS:
        for answers in (True, False):
            processes = [process_of(replicas.active(), orders.client, one) for one in victims]
            with stock.holding(answers=answers):
                for process in processes:
                    send_signal(process, signal.SIGKILL)
            orders.await_orders(f"killed {', '.join(victims)}")
    for answers in (True, False) * sample(2, long=3):
        stock.cut(answers=answers)
        orders.await_orders("cut a commit")


def promote_twice(orders, stock):
    with stock.holding(answers=True):
        stock.fail_over()
    orders.await_orders("promoted the standby")
    stock.standby.follow(stock.primary, synchronous=True)
    stock.fail_over_during_a_wait()
    orders.await_orders("promoted a standby that a commit was waiting for")


def freeze_and_thaw(orders, stock, replicas):
    """The thawed replica's COMMIT is delivered late, too."""
    with ExitStack() as held:
        held.enter_context(stock.holding(answers=False))
        with replicas.lose_active(FaultKind.FREEZE):
            orders.await_orders("took over from a frozen replica")
            held.close()
    orders.await_orders("thawed it")


def switch_after_crashes(orders, stock, replicas, monkeypatch):
    """Code without the attribute finds a decision, and code with it finds a vote."""

    @contextmanager
    def crash_at(seal, commits_last):
        monkeypatch.setenv("COMMITS_LAST", commits_last)
        replicas.add()
        with stock.holding(answers=True, seal=seal):
            yield
            replicas.remove(replicas.active())
        orders.await_orders(f"took over with COMMITS_LAST={commits_last}")

    with crash_at(DECIDING_SEAL, "0"):
        before = stock.answers()
    assert "decisions found for a new shard" in stock.answers() - before
    with crash_at(PREPARING, "1"):
        stock.counts["earlier votes"] = until(lambda: stock.primary.sql(PREPARED))


def read_books(orders, stock):
    names = list(orders.outcomes)
    return ShopBooks(
        orders.outcomes,
        rows_of(stock.primary.url, "TABLE sales"),
        rows_of(os.environ["RAYTX_WALLETS_URL"], "TABLE payments"),
        sql(stock.primary.url, "SELECT sum(sold) FROM stock"),
        orders.client.query("points", "of", names).answer(),
        calls_in(os.environ["CHARGES"]),
    )


def test_the_books_are_exact_through_every_fault(stock, replicas, monkeypatch):
    with connect(replicas.place.path, start=False) as client:
        orders = MixedOrders(client)
        with orders.running():
            harm_processes_and_connections(orders, stock, replicas)
            promote_twice(orders, stock)
            freeze_and_thaw(orders, stock, replicas)
            switch_after_crashes(orders, stock, replicas, monkeypatch)
        app = client.deployment.app
        until(lambda: audit(replicas.place.path, app).open, 0)
        books = read_books(orders, stock)
    bring_down(replicas.place)
    stock.counts += stock.answers()
    ends = Counter((kind_of(name), code) for name, (code, _) in orders.outcomes.items())
    say(f"{sorted(ends.items())}\n{dict(stock.counts)}")
    assert books.mismatches() == {}
    assert [sql(url, PREPARED) for url in (stock.primary.url, os.environ["RAYTX_WALLETS_URL"])] == [
        0,
        0,
    ]
    assert audit(replicas.place.path, app).examples == []
    assert replicas.problems_after_down() == []
    # Every kind of hit has occurred.
    assert len(stock.counts) == 10
    assert ends["cancelled", "E_CANCELLED"] > 0
    assert ends["hurried", "E_TIMEOUT"] > 0
