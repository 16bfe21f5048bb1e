"""A cron expression means what it says or is refused, and each of its ticks has its own key."""

from datetime import UTC, datetime
from itertools import islice, takewhile
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from raytx import DefiniteError, Schedule
from raytx.application.cron import Cron, needs_both_days, tick_text

# A Tuesday.
NEW_YEAR = datetime(2030, 1, 1, tzinfo=UTC)


def in_ms(at: datetime) -> int:
    return round(at.timestamp() * 1_000)


def schedule_of(cron: str, zone: str = "UTC") -> Schedule:
    return Schedule("pay", "payment", cron=cron, zone=zone, input=lambda _: {})


def first_ticks(cron: str) -> list[int]:
    return list(islice(schedule_of(cron).ticks_after(in_ms(NEW_YEAR)), 20))


@pytest.mark.parametrize(
    ("cron", "problem"),
    [
        ("*/90 * * * *", "step '*/90' in its minute field"),
        ("5/61 * * * *", "must be 1 to 60"),
        ("0,0-59/120 * * * *", "must be 1 to 60"),
        ("*/0 * * * *", "must be 1 to 60"),
        ("0 */36 * * *", "must be 1 to 24"),
        ("0 0 */45 * *", "must be 1 to 31"),
        ("0 0 1 */18 *", "must be 1 to 12"),
        ("0 0 * * MON/14", "must be 1 to 7"),
        ("0 0 L/2 * *", "'L/2' in its day of month field"),
        ("0 0 LW/2 * *", "'LW/2' in its day of month field"),
        ("0 22-2 * * *", "runs backwards: write 22-23,0-2"),
        ("0 0 1 NOV-FEB *", "runs backwards: write 11-12,1-2"),
        ("0 0 * * FRI-MON", "runs backwards: write 5-7,0-1"),
        ("0 24 * * *", "'24' in its hour field, which takes 0-23"),
        ("0 0 0 * *", "'0' in its day of month field, which takes 1-31"),
        ("0 2 * * Monday", "day of week field, which takes 0-7 or SUN-SAT"),
        ("0 2 ? * *", "'?' in its day of month field"),
        ("0, 2 * * *", "'' in its minute field"),
        ("\N{ARABIC-INDIC DIGIT FIVE} 2 * * *", "in its minute field"),
        ("9" * 5_000 + " 2 * * *", "in its minute field"),
        ("0 0 * * MON#6", "`MON#1` (the first Monday)"),
        ("0 0 30 2 *", "matches no date"),
        ("@daily", "must have five fields"),
    ],
    ids=lambda text: text[:20],
)
def test_a_field_that_would_mean_something_else_is_refused(cron: str, problem: str) -> None:
    with pytest.raises(DefiniteError, match="E_SAGA_DEFINITION: schedule 'pay': `cron`") as raised:
        schedule_of(cron)
    assert problem in raised.value.message


@pytest.mark.parametrize(
    ("cron", "same"),
    [
        ("*/60 * * * *", "0 * * * *"),
        ("30/60 */24 * * *", "30 0 * * *"),
        ("0 0 1 */12 *", "0 0 1 JAN *"),
        ("0 9 * * */7", "0 9 * * SUN"),
        ("0 9 * * sat-sun", "0 9 * * 0,6"),
        ("0 9 * * 5-0", "0 9 * * FRI,SAT,SUN"),
        ("0 9 * * MON-SUN/2", "0 9 * * MON,WED,FRI,SUN"),
        ("0 9 * * 2/2", "0 9 * * TUE,THU,SAT"),
        ("0 9 * * SUN-SUN", "0 9 * * 7"),
    ],
)
def test_a_field_means_what_it_says(cron: str, same: str) -> None:
    assert first_ticks(cron) == first_ticks(same)


@pytest.mark.parametrize("zone", ["Europe/London", "Australia/Lord_Howe", "America/Santiago"])
@pytest.mark.parametrize(
    "cron",
    ["15,45 0-2 * * *", "0 1,2,3 * * SUN", "*/45 1 * * 7", "00 */5 L,lw * *", "0 2 * * 5L,sun#1"],
)
def test_every_tick_of_version_0_1_keeps_its_time(cron: str, zone: str) -> None:
    end_ms = in_ms(NEW_YEAR.replace(year=2031))
    before = map(in_ms, CronSim(cron, NEW_YEAR.astimezone(ZoneInfo(zone))))
    now = takewhile(end_ms.__gt__, schedule_of(cron, zone).ticks_after(in_ms(NEW_YEAR)))
    assert [at for at in now if at % 1_000 == 0] == sorted({*takewhile(end_ms.__gt__, before)})


@pytest.mark.parametrize(
    ("cron", "times"),
    [
        ("30 1 * * *", ["02:00"]),
        ("15,45 1 * * *", ["01:15", "01:45"]),
        ("0 1,2 * * *", ["01:00", "02:00"]),
        ("0,20,40 1 * * *", ["01:00", "01:20", "01:40"]),
    ],
)
def test_ticks_that_meet_when_the_clocks_go_forward_stay_distinct(cron: str, times) -> None:
    schedule = schedule_of(cron, "Europe/London")
    gap_ms = in_ms(datetime(2030, 3, 31, 1, tzinfo=UTC))
    after_ms = gap_ms - 3_600_000
    found = []
    # Continue from each tick, as a restarted shard would.
    while (after_ms := next(schedule.ticks_after(after_ms))) < gap_ms + 3_600_000:
        local = Cron.of_rule(schedule.rule).local_time(after_ms)
        found.append((schedule.key_of(after_ms), f"{local:%H:%M}"))
    keys = [f"pay/2030-03-31T01:00:00{fraction}Z" for fraction in ("", ".001", ".002")]
    assert found == list(zip(keys, times, strict=False))


def test_a_stored_rule_that_is_now_refused_still_gives_its_ticks() -> None:
    assert next(Cron.of_rule("*/90 * * * * UTC").ticks_after(0)) == 3_600_000


@pytest.mark.parametrize(
    ("days", "dates", "needs_both"),
    [
        ("*/2 * MON", ["01-05", "01-19"], True),
        ("1-7 * */7", ["01-04", "02-01"], True),
        ("1-31/2 * MON", ["01-01", "01-03"], False),
        ("*/2 * *", ["01-01", "01-03"], False),
    ],
)
def test_the_day_fields_combine_as_in_unix_cron(days, dates, needs_both):
    ticks = Cron.parse(f"0 9 {days}", "UTC").ticks_after(0)
    assert [tick_text(next(ticks))[5:10] for _ in dates] == dates
    assert needs_both_days(f"0 9 {days} UTC") is needs_both
