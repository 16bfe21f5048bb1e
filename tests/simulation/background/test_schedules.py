"""Schedules start one transaction for each tick, whatever happens to clocks and processes."""

from datetime import UTC, date, datetime, timedelta
from itertools import islice
from zoneinfo import ZoneInfo

import pytest

from raytx import DefiniteError
from raytx.orchestrator.shard import scheduler
from raytx.testing import given
from raytx.testing.simulation.horizon import schedule_states
from raytx.wire.messages import ActKind, Tick
from raytx.wire.records import Act, Begun
from raytx.wire.statuses import RunningSchedule
from samples import sample
from simulation.club import Entry, booking
from simulation.club_cluster import Driven, driven, in_ms
from simulation.engine.checks.starts import missing_ticks
from simulation.scheduled_apps import DAY, HOUR, LATER, NOON, app_of, move, schedule_of


def days_started(cluster: Driven) -> list[int]:
    return [int(one.key.partition("/")[2][8:10]) for one in cluster.begun("booking")]


def report_of(cluster: Driven) -> RunningSchedule:
    return cluster.roles["shard-0"].actor._schedulers[0].report()


def confirm_clock(cluster: Driven) -> None:
    act = Act(
        transaction="",
        kind=ActKind.RESUME,
        who="ann",
        reason="",
        at_ms=cluster.wall_ms,
        schedule="nightly",
    )
    move(cluster, confirmed_ms=cluster.wall_ms, act=act, rewinds=True)


def test_a_daily_schedule_runs_once_a_day_through_months_of_mishaps() -> None:
    # London skips 01:30 on 31 March, and has 01:30 twice on 27 October.
    app = app_of(schedule_of("30 1 * * *", zone="Europe/London"))
    count = sample(220, long=365)
    with driven(app, NOON, NOON + count * DAY, retention_ms=in_ms(2 * DAY)) as cluster:
        for day in range(1, count + 1):
            if 100 <= day < 103:
                continue
            midnight_ms = in_ms(NOON + day * DAY - 12 * HOUR)
            if day == 103:
                cluster.restart(after=4 * DAY)
            # Pass each possible time of the tick, and crash at various moments after it.
            for minutes in (30, 90):
                cluster.skip_to(midnight_ms + minutes * 60_000 - 1_005)
                cluster.run_for(1_000 + day % 30)
                if day % 7 == 0:
                    cluster.kill(("shard-0", "shard-1", "log")[day % 3], power=True)
                cluster.run_for(1_200)
            if day == 200:
                # The keys of the days that are repeated have expired by now.
                cluster.jump(-20 * DAY)
                cluster.restart()
                cluster.jump(5 * DAY)
        cluster.check()
        days = [(date(2030, 1, 1) + day * DAY).isoformat() for day in range(1, count + 1)]
        assert cluster.stores.read_state("ledger") == dict.fromkeys(days, 1) | {"total": count}


def test_a_scenario_runs_schedules_only_for_a_stated_time() -> None:
    scenario = given(app_of(schedule_of(zone="Asia/Tokyo")), now=NOON)
    assert scenario.submitted(booking, Entry(name="ada"), after=3 * DAY).run().started == []
    ended = scenario.lasting(2 * DAY).expect("COMMITTED")
    assert ended.started == ["nightly/2030-01-01T17:00:00Z", "nightly/2030-01-02T17:00:00Z"]
    assert ended.stored("ledger") == {"2030-01-02": 1, "2030-01-03": 1, "total": 2}


@pytest.mark.parametrize(
    "zone",
    [
        "America/New_York",
        "Europe/Paris",
        "America/Santiago",
        "Australia/Lord_Howe",
        "Pacific/Chatham",
        "Antarctica/Troll",
    ],
)
@pytest.mark.parametrize("time", ["00:00", "01:45", "02:15", "03:50", "16:04", "23:00"])
def test_a_daily_tick_keeps_its_local_time_when_clocks_change(zone: str, time: str) -> None:
    schedule = schedule_of(f"{time[3:]} {time[:2]} * * *", zone=zone)
    local = ZoneInfo(zone)
    after_ms = in_ms(datetime(2030, 1, 1, tzinfo=local)) - 1
    found = []
    for _ in range(365):
        # Continue from each tick, and also from the following hour, as a restarted shard would.
        tick_ms = next(schedule.ticks_after(after_ms))
        assert next(schedule.ticks_after(tick_ms + 3_000_000)) == next(
            schedule.ticks_after(tick_ms)
        )
        after_ms = tick_ms
        found.append(datetime.fromtimestamp(after_ms / 1_000, local))
    assert [one.date() for one in found] == [date(2030, 1, 1) + n * DAY for n in range(365)]
    assert sum(f"{one:%H:%M}" != time for one in found) <= 1


def test_a_frequent_schedule_keeps_ticking_through_the_repeated_hour() -> None:
    schedule = schedule_of("*/15 * * * *", zone="Europe/Paris")
    after_ms = in_ms(datetime(2030, 10, 26, 23, tzinfo=UTC))
    for _ in range(16):
        assert next(schedule.ticks_after(after_ms)) == (after_ms := after_ms + 900_000)


@pytest.mark.parametrize("cause", ["outage", "suspension", "pause"])
@pytest.mark.parametrize(("missed", "days"), [("all", [2, 3, 4]), ("last", [4]), ("none", [])])
def test_missed_ticks_follow_the_policy(cause: str, missed: str, days: list[int]) -> None:
    with driven(app_of(schedule_of(missed=missed)), NOON, LATER) as cluster:
        if cause == "outage":
            cluster.restart(after=3 * DAY)
        elif cause == "suspension":
            cluster.jump(3 * DAY)
        else:
            cluster.pause("booking")
            for step in (14 * HOUR, DAY, DAY):
                cluster.jump(step)
            assert days_started(cluster) == []
            cluster.pause("booking", ActKind.RESUME)
            cluster.jump(10 * HOUR)
        assert days_started(cluster) == days
        cluster.jump(14 * HOUR)
        assert days_started(cluster) == [*days, 5]
        (state,) = schedule_states(cluster.log.contents)
        assert state.tick_ms == in_ms(NOON + 3 * DAY + 14 * HOUR)
        assert state.outcome == "COMMITTED"


@pytest.mark.parametrize(
    ("remedy", "days"), [("clock", []), ("skip", []), ("confirm", [2, 3, 4, 5, 6, 7])]
)
def test_too_many_missed_ticks_hold_the_schedule(remedy, days, monkeypatch) -> None:
    monkeypatch.setattr(scheduler, "MISSED_MAX", 2)
    with driven(app_of(schedule_of()), NOON, LATER) as cluster:
        cluster.restart(after=6 * DAY)
        assert days_started(cluster) == []
        assert report_of(cluster).code == "E_SCHEDULE_HELD"
        if remedy == "clock":
            cluster.jump(-6 * DAY)
        else:
            move(cluster, **{"through_ms" if remedy == "skip" else "confirmed_ms": cluster.wall_ms})
        assert days_started(cluster) == days
        assert report_of(cluster).code == ""
        cluster.jump(DAY)
        assert days_started(cluster) == [*days, 2 if remedy == "clock" else 8]


@pytest.mark.parametrize("missed", ["all", "last", "none"])
@pytest.mark.parametrize("cron", ["0 2 * * *", "0 2 2 * *"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_clock_that_was_a_year_ahead_changes_nothing(missed, cron, restarts) -> None:
    with driven(app_of(schedule_of(cron, missed=missed)), NOON, LATER) as cluster:
        set_clock = cluster.restart if restarts else cluster.jump
        set_clock(365 * DAY)
        assert report_of(cluster).code == ("" if missed == "none" else "E_SCHEDULE_HELD")
        set_clock(-365 * DAY)
        assert days_started(cluster) == []
        assert report_of(cluster).code == ""
        cluster.jump(14 * HOUR)
        assert [one.key for one in cluster.begun("booking")] == ["nightly/2030-01-02T02:00:00Z"]
        assert cluster.roles["log"].actor._store.undone.recent(in_ms(NOON), days=400) == []


@pytest.mark.parametrize(("missed", "early"), [("all", [2, 3, 4]), ("last", [4])])
def test_a_schedule_that_ran_ahead_asks_and_then_repeats_no_tick(missed, early) -> None:
    with driven(app_of(schedule_of(missed=missed)), NOON, LATER) as cluster:
        cluster.jump(3 * DAY)
        cluster.jump(-3 * DAY)
        report = report_of(cluster)
        assert days_started(cluster) == early
        assert report.code == "E_SCHEDULE_HELD"
        assert "already reached 2030-01-04T02:00:00Z" in report.message
        assert cluster.roles["shard-0"].actor._metrics()["metrics"]["stuck_schedules"][0]["value"]
        confirm_clock(cluster)
        assert report_of(cluster).code == ""
        for _ in range(4):
            cluster.jump(DAY)
        assert sorted(days_started(cluster)) == [2, 3, 4, 5]


def test_a_schedule_that_was_deployed_under_a_wrong_clock_returns_when_confirmed() -> None:
    with driven(app_of(schedule_of()), NOON + 365 * DAY, LATER) as cluster:
        cluster.restart(after=-365 * DAY)
        assert report_of(cluster).code == "E_SCHEDULE_HELD"
        confirm_clock(cluster)
        cluster.jump(DAY)
        assert [one.key for one in cluster.begun("booking")] == ["nightly/2030-01-02T02:00:00Z"]


def test_a_clock_that_was_behind_starts_no_tick_from_before_the_deploy() -> None:
    with driven(app_of(schedule_of()), NOON, LATER) as cluster:
        for step in (-5 * DAY, DAY, 4 * DAY, DAY):
            cluster.jump(step)
        assert days_started(cluster) == [2]


def test_a_schedule_never_returns_to_ticks_whose_keys_may_have_expired() -> None:
    with driven(app_of(schedule_of()), NOON, LATER, retention_ms=in_ms(DAY)) as cluster:
        for day in range(1, 9):
            cluster.skip_to(in_ms(NOON + day * DAY))
            cluster.run_for()
        assert cluster.log.contents.watermark_ms > in_ms(NOON + 4 * DAY)
        cluster.jump(-8 * DAY)
        confirm_clock(cluster)
        assert schedule_states(cluster.log.contents)[0].through_ms > in_ms(NOON + 4 * DAY)
        for _ in range(9):
            cluster.jump(DAY)
        assert days_started(cluster) == list(range(2, 11))


@pytest.mark.parametrize("missed", ["all", "last", "none"])
def test_ticks_that_meet_when_the_clocks_go_forward_both_run(missed: str) -> None:
    both = schedule_of(
        "15,45 1 * * *",
        zone="Europe/London",
        missed=missed,
        input=lambda at: Entry(name=f"{at:%H:%M}"),
    )
    with driven(app_of(both), datetime(2030, 3, 31, tzinfo=UTC), LATER) as cluster:
        cluster.jump(HOUR)
        assert cluster.stores.read_state("ledger") == {"01:15": 1, "01:45": 1, "total": 2}


def test_the_ticks_behind_a_dropped_tick_start_at_once() -> None:
    app = app_of(schedule_of(input=lambda at: Entry(name=str(1 // (at.day - 2)))))
    with driven(app, NOON, LATER) as cluster:
        cluster.jump(3 * DAY)
        move(cluster, through_ms=report_of(cluster).next_ms)
        assert days_started(cluster) == [3, 4]
        assert report_of(cluster).code == ""


@pytest.mark.parametrize("change", ["expression", "removal"])
def test_a_changed_or_restored_schedule_begins_with_its_first_future_tick(change: str) -> None:
    app = app_of(schedule_of())
    with driven(app, NOON, LATER) as cluster:
        if change == "removal":
            cluster.horizon.schedules = []
            cluster.restart(after=3 * DAY)
        changed = app_of(schedule_of("0 3 * * *")) if change == "expression" else app
        cluster.horizon.end_at(changed, in_ms(LATER))
        cluster.restart(after=3 * DAY if change == "expression" else timedelta())
        cluster.jump(DAY)
        assert days_started(cluster) == [5]


def test_a_tick_whose_key_was_cancelled_is_skipped() -> None:
    with driven(app_of(schedule_of()), NOON, LATER) as cluster:
        cluster.cancel("nightly/2030-01-02T02:00:00Z")
        cluster.jump(DAY)
        assert schedule_states(cluster.log.contents)[0].outcome == "E_CANCELLED"
        cluster.jump(DAY)
        assert days_started(cluster) == [3]


@pytest.mark.parametrize(
    ("build", "problem"),
    [(lambda _: 1 / 0, "raised ZeroDivisionError"), (lambda _: {}, "name: Field required")],
)
def test_a_failing_input_function_harms_only_its_schedule(build, problem: str) -> None:
    app = app_of(schedule_of(input=build), schedule_of(name="other"))
    with driven(app, NOON, LATER) as cluster:
        cluster.jump(DAY)
        assert [one.key for one in cluster.begun("booking")] == ["other/2030-01-02T02:00:00Z"]
        assert problem in report_of(cluster).message.partition("test_schedules.py, line")[0]
        assert "test_schedules.py, line" in report_of(cluster).message
        cluster.horizon.end_at(app_of(schedule_of()), in_ms(LATER))
        cluster.restart()
        assert cluster.stored("nightly/2030-01-02T02:00:00Z").decided.code == ""
    with pytest.raises(AssertionError, match=f"schedule nightly: .*{problem}"):
        given(app).lasting(DAY).run()


@pytest.mark.usefixtures("prompt_interruptions")
def test_a_hanging_input_function_is_interrupted_and_rarely_retried() -> None:
    calls = []

    def hang(at: datetime) -> None:
        calls.append(at)
        while True:
            pass

    with driven(app_of(schedule_of(input=hang)), NOON, LATER) as cluster:
        cluster.jump(DAY)
        cluster.run_for(20_000)
        assert len(calls) == 1
        assert "did not return within 1 s" in report_of(cluster).message
        assert "test_schedules.py, line" in report_of(cluster).message


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({"cron": "0 2 * *"}, "`cron` must have five fields"),
        ({"cron": "0 0 2 * * *"}, "`cron` must have five fields"),
        ({"cron": None}, "`cron` must have five fields"),
        ({"zone": ZoneInfo("Europe/London")}, "pass its name instead: 'Europe/London'"),
        ({"zone": "London"}, "`zone` must be an IANA time zone"),
        ({"zone": "Europe"}, "`zone` must be an IANA time zone"),
        ({"zone": UTC}, "`zone` must be an IANA time zone"),
        ({"missed": "skip"}, "`missed` must be"),
        ({"input": Entry(name="")}, "`input` must be a function of the tick's time"),
        ({"name": "Nightly run"}, "`name` must be"),
        ({"saga": "payout"}, "flow 'payout' is not in the app"),
        ({"name": "other"}, "two schedules have this name"),
    ],
)
def test_a_wrong_schedule_is_refused_when_it_is_defined(arguments, problem: str) -> None:
    with pytest.raises(DefiniteError, match="E_SAGA_DEFINITION: schedule") as raised:
        app_of(schedule_of(**arguments), schedule_of(name="other"))
    assert problem in raised.value.message


def test_the_simulator_finds_a_missing_tick() -> None:
    schedule = schedule_of()
    first, _, third = islice(schedule.ticks_after(in_ms(NOON)), 3)
    records = [
        Begun(
            transaction="",
            key=schedule.key_of(at),
            fingerprint=b"",
            flow="",
            version=1,
            input=b"",
            began_ms=0,
            deadline_ms=0,
            duration_ms=0,
            origin=Tick("nightly", at),
        )
        for at in (first, third)
    ]
    assert "2030-01-03T02:00:00Z was never started" in next(missing_ticks(schedule, records))
