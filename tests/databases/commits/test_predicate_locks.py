"""One slow flow must not stop the others when PostgreSQL runs out of predicate locks."""

import asyncio
import threading

import pytest
from psycopg import Connection
from pydantic import BaseModel

from databases.dialects import new_database, sql
from polling import WAIT_S
from raytx import App, Call, DatabaseService, Flow, RetryPolicy, Service, Tx, connect
from raytx.actors.runtime.databases.protocol import predicate_locks
from raytx.testing.postgres_server import PostgresServer

TABLES = [f"shelf_{number}" for number in range(20)]
SCHEMA = "CREATE TABLE orders (number int);" + "".join(
    f"CREATE TABLE {table} AS SELECT 1 AS id;" for table in TABLES
)
# The server has room for about 200 predicate locks, and each order takes 20.
LIMITS = {"max_pred_locks_per_transaction": "10", "max_connections": "20"}
ORDERS = 120


class Order(BaseModel):
    number: int


class Slowness:
    def __init__(self):
        self.has_begun = threading.Event()
        self.may_end = threading.Event()


class Store(DatabaseService):
    name = "store"
    connections_max = 4

    def transact_place(self, db: Connection, number: int) -> None:
        db.execute(" UNION ALL ".join(f"TABLE {table}" for table in TABLES))
        db.execute("INSERT INTO orders VALUES (%s)", [number])

    def transact_linger(self, db: Connection, number: int) -> None:
        """Only the first run is slow."""
        if not self.slowness.has_begun.is_set():
            self.slowness.has_begun.set()
            db.execute("SELECT pg_sleep(50)")


class Cards(Service):
    name = "cards"
    commit_linger = None

    async def prepare_linger(self, call: Call, number: int) -> None:
        self.keys.add(call.idempotency_key)
        self.slowness.has_begun.set()
        await asyncio.to_thread(self.slowness.may_end.wait, WAIT_S)

    async def rollback_linger(self, call: Call, number: int, result: None) -> None: ...


@pytest.fixture(scope="module")
def small_server(postgres_installed):
    with PostgresServer(**LIMITS, max_prepared_transactions="0", fsync="off") as started:
        yield started


@pytest.fixture
def beside_slow_flow(small_server, tmp_path):
    """Place orders until one fails. Return their outcomes, and that of the slow flow."""

    def run(slow_service, *, frees_rows=False, attempts_max=0):
        async def place(tx: Tx, order: Order) -> None:
            retry = RetryPolicy(attempts_max=attempts_max, attempt_timeout_ms=WAIT_S * 1_000)
            await tx.step(store.transact_place, order.number, prepare_retry=retry)
            if order.number == 0:
                await tx.step(f"{slow_service}.linger", 0)

        store = Store(url := new_database(small_server, SCHEMA))
        store.frees_rows_in_outages = frees_rows
        cards = Cards()
        cards.keys = set()
        store.slowness = cards.slowness = slowness = Slowness()
        flow = Flow(
            name="place",
            input=Order,
            run=place,
            services=[store, cards],
            deadline_ms=WAIT_S * 1_000,
        )
        outcomes = []
        with connect(tmp_path, app=App(flows=[flow]), in_process=True) as client:
            slow = client.submit(flow, Order(number=0))
            assert slowness.has_begun.wait(WAIT_S)
            while len(outcomes) < ORDERS and all(one.committed for one in outcomes):
                outcomes.append(
                    client.submit(flow, Order(number=len(outcomes) + 1)).outcome(WAIT_S)
                )
            slowness.may_end.set()
            assert slow.applied().answer(WAIT_S).committed
        assert sql(url, "SELECT count(*) FROM orders WHERE number = 0") == 1
        assert len(cards.keys) <= 1
        return outcomes, slow.outcome()

    return run


@pytest.mark.parametrize(
    ("slow_service", "frees_rows"), [("store", False), ("store", True), ("cards", True)]
)
def test_the_oldest_flow_gives_way_and_commits_later(beside_slow_flow, slow_service, frees_rows):
    outcomes, _ = beside_slow_flow(slow_service, frees_rows=frees_rows)
    assert [one.committed for one in outcomes] == [True] * ORDERS


def test_a_flow_that_has_called_a_provider_stays_and_is_named(beside_slow_flow, monkeypatch):
    monkeypatch.setattr(predicate_locks, "OPEN_MS_MIN", 0)
    outcomes, slow = beside_slow_flow("cards", attempts_max=4)
    assert slow.transaction in outcomes[-1].message
    assert "max_pred_locks_per_transaction" in outcomes[-1].message
    assert "test_predicate_locks.py" not in outcomes[-1].message
