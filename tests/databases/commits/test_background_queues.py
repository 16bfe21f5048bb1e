"""Background work may queue at a database for longer than its deadline, but not hang there."""

import threading

import psycopg
import pytest
from pydantic import BaseModel

from databases.banks import sql
from polling import WAIT_S, until
from raytx import App, BatchResult, DatabaseService, Flow, TransactionQuery, Tx, connect
from raytx.orchestrator.core.commit.parking import Parking

DEADLINE_MS = 8_000
LOCK = "UPDATE counters SET total = total + 1"


class Run(BaseModel):
    count: int
    statement: str


class Store(DatabaseService):
    name = "store"
    transaction_isolation = "READ COMMITTED"
    is_open = threading.Event()

    def transact_run(self, db: psycopg.Connection, statement: str) -> None:
        self.is_open.wait(WAIT_S)
        db.execute(statement)


store = Store()
begun = set()


@Flow.define(services=[store], deadline_ms=DEADLINE_MS)
async def renew(tx: Tx, run: Run) -> None:
    begun.add(tx.transaction)
    await tx.step(store.transact_run, run.statement)


@Flow.define(services=[])
async def report(tx: Tx, result: BatchResult) -> int:
    return result.committed


@Flow.define(services=[])
async def nightly(tx: Tx, run: Run) -> None:
    runs = {f"renew/{number}": run for number in range(run.count)}
    tx.start_all(renew, runs, key="report", then=report)


app = App(flows=[nightly, renew, report])


@pytest.fixture
def client(url, tmp_path, monkeypatch):
    sql(url, "CREATE TABLE counters AS SELECT 0 AS total")
    monkeypatch.setenv("RAYTX_STORE_URL", url)
    begun.clear()
    store.is_open.set()
    with connect(tmp_path / "data", app=f"{__name__}:app", in_process=True) as client:
        yield client
        store.is_open.set()


@pytest.fixture
def parked(monkeypatch):
    keys = set()

    def note(self, txn, step, append=Parking._append, **fields):
        keys.add(txn.begun.key)
        append(self, txn, step, **fields)

    monkeypatch.setattr(Parking, "_append", note)
    return keys


def start(client, count, statement):
    client.start(nightly, Run(count=count, statement=statement), key="night").answer(WAIT_S)


def committed(client):
    until(lambda: client.transactions(TransactionQuery(key="report")).answer(WAIT_S))
    return client.lookup(key="report").outcome(WAIT_S).value


def test_a_slow_database_holds_no_child_back_while_there_is_no_caller(client):
    store.is_open.clear()
    start(client, 500, "SELECT 1")
    until(lambda: len(begun), 500)
    assert client.batch("report").answer(WAIT_S).open == 500
    store.is_open.set()
    assert committed(client) == 500


def test_a_queue_for_connections_and_a_lock_parks_nothing(client, parked):
    count = 2 * DEADLINE_MS // 200
    start(client, count, f"{LOCK}; SELECT pg_sleep(0.2)")
    assert (committed(client), parked) == (count, set())


def test_a_row_that_another_program_has_locked_is_no_queue(client, url, parked):
    with psycopg.connect(url) as other:
        other.execute(LOCK)
        start(client, 1, LOCK)
        until(lambda: parked, {"renew/0"})
    assert committed(client) == 1
