"""Starts, events, wakes and restarts take few round trips, whatever a round's size."""

import threading
from contextlib import closing
from datetime import timedelta
from functools import partial
from statistics import median
from unittest.mock import Mock

import pytest
from pydantic import BaseModel

from conformance.counted_logs import new_place
from conformance.flow_log import FlowLog, event, flow_begun, wait
from polling import WAIT_S
from postgres_storage.cutting_proxy import proxy_before
from raytx import App, Event, Flow, SerializableService, State, Tx, connect
from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.client import start_queue
from raytx.orchestrator.transaction_log.actor import LogProcess, LogSpec
from raytx.storage.postgres import reader_pool
from raytx.storage.postgres.service_tables import PostgresServiceTables
from raytx.wire.log_messages import LoadRequest
from raytx.wire.records import Woken
from unit.orchestrator.transaction_log.log_bench import NOW

pytestmark = pytest.mark.gate_on_postgres


class Order(BaseModel):
    seat: int


class Seats(SerializableService):
    name = "seats"

    def transact_take(self, state: State, order: Order) -> None:
        state[f"seat/{order.seat}"] = True


async def book(tx: Tx, order: Order) -> None:
    await tx.step(seats.transact_take, order)
    await tx.wait(paid, timeout=timedelta(days=1))


seats = Seats()
paid = Event("paid", bool)
flow = Flow(name="book", input=Order, run=book, services=[seats], events=[paid])
app = App(services=[seats], flows=[flow])


@pytest.fixture
def proxy(postgres, postgres_url):
    with proxy_before(postgres) as made:
        made.place = new_place(postgres_url.replace(str(postgres.directory), made.directory))
        yield made


@pytest.mark.parametrize(("flows", "for_sizes"), [(1, 0), (50, 1)])
def test_each_stage_of_a_waiting_flow(proxy, flows, for_sizes, monkeypatch):
    monkeypatch.setattr("raytx.orchestrator.transaction_log.store.RELOADED_MAX", 1_000)
    log = FlowLog(proxy.place.open_log)
    spec = LogSpec(proxy.place.data, deployment="", run="", settings=b"")

    def append(record_of, ids):
        assert log.says(*map(record_of, ids)) == ["STORED"] * flows

    def find(keys):
        assert len(LogProcess().load(spec, LoadRequest(keys, [], is_brief=True))) == flows

    def poll(ids):
        assert log.due(limit=100) == ids

    stages = {
        "begin": (partial(append, flow_begun), 1),
        "wait": (partial(append, wait), 2),
        "find by key": (find, 4 + for_sizes),
        "event": (partial(append, event), 2),
        "poll": (poll, for_sizes),
        "wake": (partial(append, lambda txn: Woken(txn, 0, NOW)), 2),
    }
    counts = {name: [] for name in stages}
    with closing(log.store):
        # Now and then, the log also creates a day's tables, or plans its queries again.
        for _ in range(9):
            ids = sorted(log.id() for _ in range(flows))
            for name, (work, _) in stages.items():
                counts[name].append(proxy.round_trips(partial(work, ids)))
    usual = {name: median(found) for name, found in counts.items()}
    assert usual == {name: count for name, (_, count) in stages.items()}


def test_each_part_of_a_restart(proxy):
    def open_log():
        FlowLog(place.open_log).store.close()

    place = proxy.place
    parts = {
        "manifest": (place.manifest, 1),
        "record": (place.record, 1),
        "note": (partial(place.read_note, "backup"), 1),
        "existing stores": (partial(place.create_stores, ["stock"]), 2),
        "snapshot": (lambda: place.read_log().close(), 2),
        "service": (lambda: place.open_service("stock", "run").close(), 16),
        "log": (open_log, 24),
    }
    for _ in range(2):
        found = {name: proxy.round_trips(work) for name, (work, _) in parts.items()}
    assert found == {name: count for name, (_, count) in parts.items()}


def test_how_often_a_restart_reads_the_deployment(postgres_url, monkeypatch):
    def counted(*arguments):
        threads.append(threading.current_thread())
        return use(*arguments)

    use = reader_pool._use
    threads = []
    connect(postgres_url, app=app, in_process=True).close()
    monkeypatch.setattr(reader_pool, "_use", counted)
    with connect(postgres_url, app=app, in_process=True):
        assert 0 < threads.count(threading.current_thread()) <= 17


def test_a_start_does_not_read_the_log(postgres_url, monkeypatch):
    reads = Mock(wraps=start_queue._without_callers)
    monkeypatch.setattr(start_queue, "_without_callers", reads)
    with connect(postgres_url, app=app, in_process=True) as client:
        for seat in range(5):
            client.start("book", Order(seat=seat), key=str(seat)).answer(WAIT_S)
    assert reads.call_count == 0


def test_a_service_reads_the_holds_of_a_round_together(postgres_url, monkeypatch):
    def handle_round(*arguments):
        rounds.append([])
        return handle_all(*arguments)

    def read(tables, transactions):
        rounds[-1].append(len(transactions))
        return lock_rows(tables, transactions)

    handle_all = SerializableRunner._handle_all
    lock_rows = PostgresServiceTables.lock_rows
    with connect(postgres_url, app=app, in_process=True) as client:
        handles = [client.submit("book", Order(seat=seat)) for seat in range(50)]
        rounds = []
        assert all(handle.waiting().answer(WAIT_S) for handle in handles)
        monkeypatch.setattr(SerializableRunner, "_handle_all", handle_round)
        monkeypatch.setattr(PostgresServiceTables, "lock_rows", read)
        for sent in [client.signal("paid", True, key=handle.key) for handle in handles]:
            sent.answer(WAIT_S)
        assert all(handle.outcome(WAIT_S).committed for handle in handles)
    assert max(map(len, rounds)) == 1
