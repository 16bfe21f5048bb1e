"""The log remembers the aborts and the skipped ticks that no caller hears of."""

from datetime import timedelta

import pytest

from raytx import Abort, App, Event, Flow, Tx
from raytx.admin.health import observation, order_rules
from raytx.admin.health.order_rules import undone_work
from raytx.wire.records import Act, ActKind
from simulation.club import Entry
from simulation.club_cluster import driven, status_of
from simulation.scheduled_apps import DAY, HOUR, LATER, NOON, app_of, move, schedule_of

reply = Event("reply", Entry)


async def ask(tx: Tx, entry: Entry) -> None:
    if entry.name == "unwilling":
        raise Abort("NOT_WANTED")
    await tx.wait(reply, timeout=timedelta(hours=1))


async def ask_all(tx: Tx, _: Entry) -> None:
    for name in ("ann", "bob", "unwilling", "cancelled"):
        tx.start(question, Entry(name=name), key=name)


question = Flow(name="question", input=Entry, run=ask, services=[], events=[reply])
survey = Flow(name="survey", input=Entry, run=ask_all, services=[])


def findings(cluster) -> list[str]:
    return [what for what, _ in undone_work([status_of(cluster)])]


def gauge(cluster, name: str) -> int:
    (series,) = status_of(cluster).figures["metrics"][name]
    return series["value"]


@pytest.mark.parametrize("on_disk", [False, True])
def test_failures_without_a_caller_are_reported_for_a_week_despite_restarts(on_disk) -> None:
    once = schedule_of("30 12 1 1 *", saga=question)
    app = App(services=[], flows=[question, survey], schedules=[once])
    with driven(app, NOON, NOON + DAY, on_disk=on_disk) as cluster:
        cluster.submit("survey", Entry(name="all"), "survey")
        cluster.submit("question", Entry(name="with a caller"), "with a caller")
        cluster.run_for()
        cluster.cancel("cancelled")
        cluster.jump(HOUR / 2)
        assert findings(cluster) == []
        assert gauge(cluster, "aborted_without_caller") == 0
        cluster.restart(after=HOUR * 0.6)
        cluster.jump(HOUR)
        cluster.restart(after=12 * HOUR)
        assert cluster.stored("with a caller").decided.code == "E_WAIT_TIMEOUT"
        ((what, do),) = undone_work([status_of(cluster)])
        assert "3 started or scheduled transactions of question aborted with E_WAIT_TIMEOUT" in what
        assert cluster.stored("nightly/2030-01-01T12:30:00Z").begun.transaction in do
        assert gauge(cluster, "aborted_without_caller") == 3
        cluster.jump(DAY)
        assert findings(cluster) == [what]
        assert gauge(cluster, "aborted_without_caller") == 0
        cluster.jump(6 * DAY)
        assert findings(cluster) == []


@pytest.mark.parametrize(
    ("cause", "count"), [("all", 0), ("last", 2), ("none", 3), ("operator", 3), ("new rule", 3)]
)
def test_skipped_ticks_are_counted(cause: str, count: int) -> None:
    missed = cause if cause in ("last", "none") else "all"
    with driven(app_of(schedule_of(missed=missed)), NOON, LATER) as cluster:
        if cause == "operator":
            cluster.pause("booking")
        elif cause == "new rule":
            cluster.horizon.schedules[0] = schedule_of("0 3 * * *")
        cluster.restart(after=3 * DAY)
        if cause == "operator":
            act = Act(
                transaction="",
                kind=ActKind.CANCEL,
                who="ann",
                reason="",
                at_ms=cluster.wall_ms,
                schedule="nightly",
            )
            move(cluster, through_ms=cluster.wall_ms, act=act)
        cluster.restart()
        expected = (
            f"schedule nightly skipped {count} ticks in the last 7 days, including that of "
            f"2030-01-0{count + 1}T02:00:00Z"
        )
        assert findings(cluster) == ([expected] if count else [])
        assert gauge(cluster, "skipped_ticks") == count
        why = {"operator": "an operator", "new rule": "a deploy"}.get(cause, "they were late")
        assert all(why in do for _, do in undone_work([status_of(cluster)]))


async def wait_long(tx: Tx, _: Entry) -> None:
    await tx.wait(reply, timeout=90 * DAY)


@pytest.mark.parametrize(
    ("overlap", "missed", "days", "causes"),
    [
        ("skip", "all", 3, ["`overlap` policy dropped"]),
        ("skip", "none", 3, ["`overlap` policy dropped"]),
        ("queue", "all", 3, ["are queued behind"]),
        ("queue", "all", 30, ["are queued behind"]),
        ("queue", "last", 3, ["are queued behind", "were queued behind"]),
        ("queue", "none", 3, ["were queued behind"]),
    ],
)
def test_ticks_behind_an_open_tick_name_it_as_their_cause(overlap, missed, days, causes) -> None:
    slow = Flow(name="slow", input=Entry, run=wait_long, services=[], events=[reply])
    daily = schedule_of("1 12 * * *", saga=slow, overlap=overlap, missed=missed)
    with driven(App([], [slow], schedules=[daily]), NOON, NOON + 40 * DAY) as cluster:
        cluster.run_for(70_000)
        cluster.restart(after=days * DAY + HOUR)
        (first,) = cluster.begun("slow")
        actors = [status_of(cluster), status_of(cluster, "shard-0")]
        observed = observation.Observed(actors=actors, now_ms=cluster.wall_ms)
    found = [*order_rules.schedules(observed), *order_rules.undone(observed)]
    for advice, cause in zip(found, causes, strict=True):
        assert cause in advice.what + advice.do
        assert f"`raytx show {first.transaction}`" in advice.do
