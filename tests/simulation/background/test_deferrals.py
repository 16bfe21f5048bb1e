"""After-commit steps that wait for a dead consumer leave memory, and are performed exactly once."""

from collections import Counter
from datetime import timedelta

import pytest

from raytx import App, Flow, NotYet, Saga, Service, State, Step, Tx
from raytx.testing.simulation.world import ViolationError
from raytx.wire.records import TransactionState
from simulation.club import Entry, ledger, seats
from simulation.club_cluster import Driven, driven, in_ms
from simulation.short_forms import combinations

COUNT = 60
OPEN_MAX = 16
# The consumer's behaviour, and the requests that it has accepted.
consumer = {"mode": "up"}
published: Counter[str] = Counter()


class Feed(Service):
    name = "feed"

    def perform_publish(self, state: State, request: Entry) -> Entry | NotYet:
        if consumer["mode"] == "raises" or request.name.startswith("poison"):
            raise ConnectionError("the consumer is down")
        if consumer["mode"] == "not yet":
            return NotYet("later")
        state[request.name] = state.get(request.name, 0) + request.amount
        published[f"{request.name} {request.amount}"] += 1
        return request


async def report(tx: Tx, entry: Entry) -> None:
    await tx.step(ledger.transact_add, entry)
    tx.after_commit(seats.perform_greet, entry)
    tx.after_commit(feed.perform_publish, entry)


def checked_input(context) -> Entry:
    assert context.results["hold"] == context.results["greet"] == context.input.model_dump()
    return context.input


feed = Feed()
STEPS = [
    Step(name="hold", service="seats", request=lambda c: c.input, compensation="release"),
    Step(
        name="greet", service="seats", request=lambda c: c.input, after=["hold"], after_commit=True
    ),
    Step(name="publish", service="feed", request=checked_input, after=["greet"], after_commit=True),
]
APPS = {
    "flow": App(
        services=[ledger, seats, feed],
        flows=[Flow(name="report", input=Entry, run=report, services=[ledger, seats, feed])],
    ),
    "saga": App(services=[seats, feed], flows=[Saga(name="report", input=Entry, steps=STEPS)]),
}


@pytest.fixture(autouse=True)
def reset() -> None:
    consumer["mode"] = "raises"
    published.clear()


def submit_all(cluster: Driven, prefix: str = "n") -> None:
    for number in range(COUNT):
        cluster.submit("report", Entry(name=f"{prefix}{number}"), f"{prefix}{number}")
        cluster.run_for(100)
    cluster.run_for()


def states(cluster: Driven, prefix: str = "n") -> Counter[TransactionState]:
    stored = (cluster.stored(f"{prefix}{number}") for number in range(COUNT))
    return Counter(one.state for one in stored if one)


def in_memory(cluster: Driven) -> int:
    return cluster.roles["shard-0"].actor._core.open_count


@pytest.mark.parametrize(("kind", "mode"), combinations([*APPS], ["not yet", "raises"]))
def test_a_backlog_outlasts_crashes_and_the_retention_period(kind, mode) -> None:
    on_disk = mode == "raises"
    consumer["mode"] = mode
    options = {"open_max": OPEN_MAX, "shards": 1, "retention_ms": in_ms(timedelta(seconds=10))}
    with driven(APPS[kind], on_disk=on_disk, **options) as cluster:
        submit_all(cluster)
        assert states(cluster) == {TransactionState.COMMITTING: COUNT}
        assert in_memory(cluster) <= 8
        for role in ("shard-0", "log"):
            cluster.kill(role, power=True)
            cluster.run_for(10_000)
        # Traffic makes the services purge the rows of the steps that are done.
        submit_all(cluster, "m")
        cluster.submit("report", Entry(name="n30"), "n30")
        consumer["mode"] = "up"
        cluster.run_for(40_000)
        assert in_memory(cluster) == 0
        assert published.keys() == {f"{p}{number} 1" for p in "nm" for number in range(COUNT)}
        greeted = cluster.stores.read_state("seats")
        assert [greeted[f"greeted n{number}"] for number in range(COUNT)] == [1] * COUNT
        assert set(cluster.stores.read_state("feed").values()) == {1}


def test_probes_of_a_dead_consumer_do_not_grow_the_log() -> None:
    with driven(APPS["flow"], open_max=OPEN_MAX, shards=1) as cluster:
        submit_all(cluster)
        cluster.run_for(150_000)
        before = len(list(cluster.stores.read_records()))
        cluster.run_for(60_000)
        assert len(list(cluster.stores.read_records())) == before
        assert in_memory(cluster) <= 8
        consumer["mode"] = "up"
        cluster.run_for(70_000)
        assert states(cluster) == {TransactionState.COMMITTED: COUNT}
        cluster.check()


def test_requests_that_always_fail_do_not_hold_up_the_others() -> None:
    consumer["mode"] = "up"
    with driven(APPS["flow"], open_max=OPEN_MAX, shards=1) as cluster:
        submit_all(cluster, "poison")
        cluster.run_for(30_000)
        submit_all(cluster)
        cluster.run_for(15_000)
        assert states(cluster) == {TransactionState.COMMITTED: COUNT}


def test_a_backlog_may_be_late_only_by_as_much_as_the_clock_was_set_back() -> None:
    with driven(APPS["flow"], open_max=OPEN_MAX, shards=1) as cluster:
        submit_all(cluster)
        cluster.jump(-timedelta(hours=2))
        cluster.set_back_ms = in_ms(timedelta(hours=1))
        consumer["mode"] = "up"
        with pytest.raises(ViolationError, match="not at rest"):
            cluster.check()
        cluster.set_back_ms = in_ms(timedelta(hours=1))
        cluster.check()
        assert states(cluster) == {TransactionState.COMMITTED: COUNT}
