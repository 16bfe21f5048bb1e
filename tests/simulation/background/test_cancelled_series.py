"""The log's marks end a series through races, crashes and the expiry of its earlier links."""

from datetime import timedelta

import msgspec
import pytest

from raytx import App, Flow, Tx
from raytx.orchestrator.core.flows.signals import Signals
from raytx.rpc.transport import retrieve_exception
from raytx.testing.simulation.workload import Signal
from raytx.wire.log_messages import SeriesCancel, SeriesPart
from raytx.wire.messages import NO_FIELDS, ActKind
from raytx.wire.records import Act, encode
from raytx.wire.step_names import END_OF_SERIES
from simulation.club import Entry
from simulation.club_cluster import driven, in_ms
from simulation.scheduled_apps import LATER, NOON

PERIOD = timedelta(seconds=5)


async def run_renew(tx: Tx, entry: Entry) -> None:
    tx.start(between, entry, key=f"between/{entry.amount}")


async def run_between(tx: Tx, entry: Entry) -> None:
    if entry.name == "slow":
        await tx.sleep(PERIOD)
    following = Entry(name=entry.name, amount=entry.amount + 1)
    tx.start(renew, following, key=f"renew/{following.amount}")


async def run_waiting(tx: Tx, entry: Entry) -> None:
    await tx.sleep(PERIOD)
    tx.start(waiting, entry, key="second")


waiting = Flow(name="waiting", input=Entry, run=run_waiting, services=[])
renew = Flow(name="renew", input=Entry, run=run_renew, services=[])
between = Flow(name="between", input=Entry, run=run_between, services=[])
app = App(flows=[renew, between, waiting])


def send_cancel(cluster, transactions: list[str]):
    act = Act("", ActKind.CANCEL_SERIES, "ann", "", cluster.wall_ms, flow="renew")
    call = cluster.client.call("log", "cancel_series", encode(SeriesCancel(act, transactions)))
    tasks = []
    loop = cluster.client.loop
    cluster.run_as(cluster.client, loop.run, lambda: tasks.append(loop.create_task(call)))
    return tasks[0]


def mark(cluster, first: str) -> SeriesPart:
    task = send_cancel(cluster, [cluster.stored(first).begun.transaction])
    while not task.done():
        cluster.run_for(1)
    return msgspec.msgpack.decode(task.result(), type=SeriesPart)


def assert_ends_after(cluster, part: SeriesPart) -> None:
    assert part.unvisited == []
    cluster.run_for(60_000)
    known = {*part.committed, *part.uncommitted}
    later = [one for one in cluster.begun("renew") if one.transaction > max(known)]
    assert [one.origin.is_cancelled for one in later] == [True]


@pytest.mark.parametrize("victim", ["log", "shard-0", "shard-1"])
@pytest.mark.parametrize("after_ms", range(0, 24, 3))
def test_a_series_without_pauses_cannot_outrun_its_cancel(after_ms, victim) -> None:
    with driven(app, NOON, LATER) as cluster:
        cluster.submit("renew", Entry(name="fast", amount=1), "renew/1")
        while cluster.stored("renew/2") is None:
            cluster.run_for(1)
        cluster.run_for(after_ms)
        part = mark(cluster, "renew/1")
        cluster.kill(victim, power=True)
        assert_ends_after(cluster, part)


@pytest.mark.parametrize("after_ms", range(4))
def test_a_cancel_that_a_crash_has_interrupted_can_be_repeated(after_ms) -> None:
    with driven(app, NOON, LATER) as cluster:
        cluster.submit("renew", Entry(name="slow", amount=1), "renew/1")
        cluster.run_for(1_000)
        task = send_cancel(cluster, [cluster.stored("renew/1").begun.transaction])
        task.add_done_callback(retrieve_exception)
        cluster.run_for(after_ms)
        cluster.kill("log", power=True)
        cluster.run_for()
        assert_ends_after(cluster, mark(cluster, "renew/1"))


def test_an_old_series_costs_no_more_and_its_cancel_outlasts_the_named_transaction() -> None:
    with driven(app, NOON, LATER, retention_ms=in_ms(PERIOD / 2)) as cluster:
        cluster.submit("renew", Entry(name="slow", amount=1), "renew/1")
        while cluster.stored("between/30") is None:
            cluster.run_for(100)
        assert cluster.stored("renew/1") is None
        assert cluster.stored("between/30").begun.cancelled_series == ()
        part = mark(cluster, "renew/30")
        assert len(part.visited) == 2
        assert_ends_after(cluster, part)


def test_the_event_with_which_earlier_releases_cancelled_a_series_still_ends_it(monkeypatch):
    monkeypatch.setattr(Signals, "_body_of", lambda *_: NO_FIELDS)
    with driven(app, NOON, LATER) as cluster:
        cluster.submit("waiting", Entry(name="ann"), "first")
        cluster.run_for(1_000)
        event = Signal(cluster.stored("first").begun.transaction, END_OF_SERIES, "", NO_FIELDS)
        cluster.run_as(cluster.client, cluster.client.signal, event)
        cluster.run_for(500)
        cluster.restart(after=PERIOD)
        cluster.run_for(10_000)
        assert cluster.stored("second").decided.code == "E_CANCELLED"
