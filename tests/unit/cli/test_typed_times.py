"""Times, dates and ages in the formats that people commonly type."""

from __future__ import annotations

import time
from datetime import UTC, datetime

import pytest

from raytx.orchestrator.admin.typed_times import parse_age, parse_moment, parse_time, utc_remark
from raytx.orchestrator.errors import DefiniteError

NOON = int(datetime(2025, 3, 8, 12, tzinfo=UTC).timestamp() * 1_000)
DAY_MS = 86_400_000


@pytest.mark.parametrize(
    "text",
    [
        "2025-03-08T12:00",
        "2025-03-08 12:00:00",
        "2025-03-08T12",
        "20250308T120000Z",
        "2025-03-08T12:00:00.000Z",
        "2025-03-08t12:00z",
        "2025-03-08 12:00 UTC",
        "2025-03-08 12:00 GMT",
        "2025-03-08T13:00+01:00",
        "2025-03-08 13:00 +0100",
        "2025-03-08T07:00-05",
        "2025-03-08T07:00\N{MINUS SIGN}05:00",
        "2025/3/8 12:00",
        "8.3.2025 12:00",
        " 08.03.2025  12:00 ",
        "Sat, 08 Mar 2025 13:00:00 +0100",
        "Sat Mar  8 12:00:00 UTC 2025",
        "1741435200",
        "1741435200000",
    ],
)
def test_each_spelling_of_noon_gives_the_same_time(text: str) -> None:
    assert (parse_time("--since", text), parse_time("--until", text, last=True)) == (NOON, NOON)


@pytest.mark.parametrize(
    "text", ["2025-03-08", "20250308", "2025-W10-6", "2025/03/08", "2025.3.8", "8.3.2025"]
)
def test_a_date_means_the_whole_day(text: str) -> None:
    begin = NOON - DAY_MS // 2
    assert (parse_time("--since", text), parse_time("--until", text, last=True)) == (
        begin,
        begin + DAY_MS - 1,
    )


def test_today_means_the_whole_day() -> None:
    today, yesterday = parse_moment("--since", "today"), parse_moment("--since", "Yesterday")
    assert today.last_ms - today.first_ms == DAY_MS - 1
    assert yesterday.last_ms + 1 in (today.first_ms, today.first_ms + DAY_MS)


@pytest.mark.parametrize(
    ("text", "minutes"),
    [
        ("90s", 1.5),
        ("15m", 15),
        ("15 min", 15),
        ("1h30m", 90),
        ("1.5h", 90),
        ("2 hours ago", 120),
        ("1 day 1 hour", 1_500),
        ("2w", 20_160),
        ("-20 min", 20),
        ("500ms", 500 / 60_000),
        ("3 Hrs", 180),
    ],
)
def test_an_age_counts_back_from_now(text: str, minutes: float) -> None:
    assert parse_age("--older-than", text) == minutes * 60_000
    assert abs(time.time() * 1_000 - minutes * 60_000 - (parse_time("--since", text) or 0)) < 60_000


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("03/08/2025", "which part is the month"),
        ("8/3/25", "which part is the month"),
        ("2025-03-08 12:00 CET", "+01:00"),
        ("Sat Mar  8 12:00:00 CET 2025", "+01:00"),
        ("2025-02-30", "neither a time"),
        ("12:00", "neither"),
        ("2 months", "nor an age"),
        ("5", "neither"),
        ("", "neither"),
        ("10 20 30", "neither"),
    ],
)
def test_ambiguous_times_are_refused(text: str, told: str) -> None:
    with pytest.raises(DefiniteError, match=r"^E_INVALID_INPUT: --until: ") as caught:
        parse_time("--until", text)
    assert told in caught.value.message


def test_a_note_says_that_a_time_without_an_offset_is_utc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Kolkata")
    time.tzset()
    try:
        assert "--since 2025-03-08T12:00 is read as UTC" in utc_remark(
            "--since", "2025-03-08T12:00"
        )
        for clear in ("2025-03-08T12:00Z", "15m", "now", None):
            assert utc_remark("--since", clear) == ""
        monkeypatch.setenv("TZ", "UTC")
        time.tzset()
        assert utc_remark("--since", "2025-03-08T12:00") == ""
        assert "is read as UTC" in utc_remark("--since", "2999-01-01T12:00")
    finally:
        monkeypatch.undo()
        time.tzset()
