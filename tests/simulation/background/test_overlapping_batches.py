"""For `overlap`, a scheduled run stays open until its batches have ended."""

from datetime import timedelta

import pytest

from integration.magazine_app import Plan, flows, other, renew
from raytx import App, Schedule
from raytx.admin.health import observation, order_rules
from raytx.admin.health.schedules import schedule_reports
from simulation.club_cluster import driven, in_ms, status_of
from simulation.scheduled_apps import HOUR, NOON
from simulation.short_forms import combinations

WAITER = other("waiter", waits=True)
# The first run stays open until "waiter" has ended.
OPEN = {
    "a batch": renew("run", batch=[other("quick"), WAITER]),
    "a batch with then": renew("run", batch=[WAITER], then=other("report")),
    "then": renew("run", batch=[other("quick")], then=WAITER),
    "a subflow's batch": renew("run", subflows=[other("errand", batch=[WAITER])]),
    "two batches": renew("run", subflows=[other("errand", batch=[other("quick")])], batch=[WAITER]),
}
CLOSED = {
    "a start": renew("run", WAITER),
    "a started flow's batch": renew("run", other("second", batch=[WAITER])),
    "a child's start": renew("run", batch=[other("child", WAITER)]),
    "a start of then": renew("run", batch=[other("quick")], then=other("report", WAITER)),
    "a batch of then": renew("run", batch=[other("quick")], then=other("report", batch=[WAITER])),
}


def every_minute(first: Plan, overlap: str = "skip", **options):
    """Only the first run, at minute 1, has anything to do."""
    schedule = Schedule(
        "run",
        "renew",
        cron="* * * * *",
        overlap=overlap,
        input=lambda at: first if at.minute == 1 else renew("idle"),
    )
    app = App(flows=flows, schedules=[schedule])
    return driven(app, NOON + timedelta(seconds=30), NOON + HOUR, **options)


def minutes(cluster) -> list[int]:
    return [int(one.key[-6:-4]) for one in cluster.begun("renew")]


def observed(cluster) -> observation.Observed:
    actors = [status_of(cluster), status_of(cluster, "shard-0")]
    return observation.Observed(actors=actors, now_ms=cluster.wall_ms)


def status_line(cluster) -> str:
    (report,) = schedule_reports(observed(cluster).actors)
    return report.describe()


@pytest.mark.parametrize(("shape", "overlap"), combinations([*OPEN], ["skip", "queue"]))
def test_the_next_run_gives_way_to_a_batch_across_crashes(shape, overlap) -> None:
    at_the_end = {"skip": [1, 4], "queue": [1, 2, 3, 4]}[overlap]
    with every_minute(OPEN[shape], overlap) as cluster:
        for role in ("log", "shard-0"):
            cluster.run_for(70_000)
            cluster.kill(role, power=True)
        cluster.run_for(25_000)
        assert minutes(cluster) == [1]
        assert "kept open by 'waiter'" in status_line(cluster)
        cluster.cancel("waiter")
        cluster.run_for(70_000)
        assert minutes(cluster) == at_the_end
        assert "kept open" not in status_line(cluster)


@pytest.mark.parametrize(
    ("first", "overlap"),
    [*((plan, "skip") for plan in CLOSED.values()), (OPEN["a batch"], "allow")],
    ids=[*CLOSED, "allow"],
)
def test_other_work_keeps_no_run_open(first, overlap) -> None:
    with every_minute(first, overlap) as cluster:
        cluster.run_for(160_000)
        assert not cluster.stored("waiter").ended_ms
        assert minutes(cluster) == [1, 2, 3]


def test_a_run_is_open_while_its_batch_or_children_have_yet_to_start() -> None:
    for paused in ("raytx_batch", "other"):
        with every_minute(OPEN["a batch"]) as cluster:
            cluster.pause(paused)
            cluster.run_for(160_000)
            assert cluster.stored("waiter") is None
            assert minutes(cluster) == [1]


@pytest.mark.parametrize("at_once", [1, 100])
def test_the_children_of_a_cancelled_batch_keep_the_run_open(at_once, monkeypatch) -> None:
    monkeypatch.setattr("raytx.orchestrator.shard.open_runs.LOOKUPS_AT_ONCE", at_once)
    with every_minute(renew("run", batch=[other("early", waits=True), WAITER])) as cluster:
        cluster.run_for(40_000)
        for key in ("run/all/batch", "early", "waiter"):
            assert minutes(cluster) == [1]
            cluster.cancel(key)
            cluster.run_for(60_000)
        assert minutes(cluster) == [1, 4]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_child_keeps_a_run_open_that_has_expired(is_cancelled) -> None:
    with every_minute(OPEN["a batch"], retention_ms=in_ms(timedelta(minutes=1))) as cluster:
        cluster.run_for(40_000)
        if is_cancelled:
            cluster.cancel("run/all/batch")
        cluster.run_for(300_000)
        assert cluster.stored(cluster.begun("renew")[0].key) is None
        assert (cluster.stored("run/all/batch") is None) is is_cancelled
        cluster.restart()
        cluster.run_for(120_000)
        assert minutes(cluster) == [1]
        assert "kept open by 'waiter'" in status_line(cluster)


def test_the_last_of_many_children_keeps_a_run_open_after_its_batch_has_expired() -> None:
    children = [other(f"child/{number}", waits=True) for number in range(105)]
    retention_ms = in_ms(timedelta(minutes=1))
    with every_minute(renew("run", batch=children), retention_ms=retention_ms) as cluster:
        cluster.run_for(40_000)
        cluster.cancel("run/all/batch")
        cluster.run_for(300_000)
        assert cluster.stored("run/all/batch") is None
        *others, last = sorted(cluster.begun("other"), key=lambda child: child.transaction)
        for child in others:
            cluster.cancel(child.key)
        cluster.run_for(70_000)
        assert minutes(cluster) == [1]
        assert f"kept open by {last.key!r}" in status_line(cluster)


def test_the_warning_about_a_queue_names_a_parked_child(monkeypatch) -> None:
    monkeypatch.setattr("integration.magazine_app.broken", {"parked"})
    with every_minute(renew("run", batch=[other("quick"), other("parked")]), "queue") as cluster:
        cluster.run_for(200_000)
        (advice,) = order_rules.schedules(observed(cluster))
        assert "is kept open by 'parked'" in advice.what
        assert f"`raytx show {cluster.stored('parked').begun.transaction}`" in advice.do
