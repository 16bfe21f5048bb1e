"""Times, dates and ages as the manual writes them."""

from __future__ import annotations

import time
from datetime import UTC, datetime

import pytest

from raytx.admin.typed_times import parse_age, parse_moment, parse_time, utc_remark
from raytx.errors import DefiniteError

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
        "2025-03-08T13:00+01:00",
        "2025-03-08 13:00 +0100",
        "2025-03-08T07:00-05",
        "2025-03-08_12:00",
        "2025-03-08 1200",
        "2025-03-08T07-05",
        "2025-03-08T13:00:00.0000000+01:00",
        "2025-03-09T02:00+14:00",
        "1741435200",
        "1741435200000",
    ],
)
def test_each_spelling_of_noon_gives_the_same_time(text: str) -> None:
    assert parse_time("--since", text) == NOON
    assert parse_time("--until", text, last=True) == NOON


@pytest.mark.parametrize("text", ["2025-03-08", "20250308", "2025-W10-6"])
def test_a_date_means_the_whole_day(text: str) -> None:
    begin = NOON - DAY_MS // 2
    assert parse_time("--since", text) == begin
    assert parse_time("--until", text, last=True) == begin + DAY_MS - 1


def test_today_means_the_whole_day() -> None:
    today = parse_moment("--since", "today")
    yesterday = parse_moment("--since", "Yesterday")
    assert today.last_ms - today.first_ms == DAY_MS - 1
    assert yesterday.last_ms + 1 in (today.first_ms, today.first_ms + DAY_MS)


@pytest.mark.parametrize(
    ("text", "minutes"),
    [
        ("90s", 1.5),
        ("15m", 15),
        ("1h30m", 90),
        ("1.5h", 90),
        ("2w", 20_160),
        ("500ms", 500 / 60_000),
        ("1m30s", 1.5),
        ("1d30m", 1_470),
    ],
)
def test_an_age_counts_back_from_now(text: str, minutes: float) -> None:
    assert parse_age("--older-than", text) == minutes * 60_000
    assert abs(time.time() * 1_000 - minutes * 60_000 - (parse_time("--since", text) or 0)) < 60_000


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("03/08/2025", "2026-12-18T10:00"),
        ("8/3/25", "2026-12-18T10:00"),
        ("2025-03-08 12:00 CET", "+01:00"),
        ("Sat Mar  8 12:00:00 CET 2025", "+01:00"),
        ("2025-02-30", "neither a time"),
        ("12:00", "neither"),
        ("2 months", "nor an age"),
        ("5", "neither"),
        ("", "neither"),
        ("10 20 30", "neither"),
        ("6M", "nor an age"),
        ("0.5 M ago", "nor an age"),
        ("1m15d", "nor an age"),
        ("2w1M", "nor an age"),
        ("1M2h", "nor an age"),
        ("-5m ago", "neither"),
        ("999999999w", "more than 1,000 years"),
        ("2025-03-08+01:00", "neither"),
        ("2025-03-08 -05:00", "neither"),
        ("2025-03-08-0500", "neither"),
        ("8.3.2025+01:00", "neither"),
        ("20250308+01", "neither"),
        ("2025-03-08/09", "neither"),
        ("2025-03-08 12.30", "neither"),
        ("2025-03-08T12:30.5", "neither"),
        ("2025-03-08T12,5", "neither"),
        ("2025-03-08 12-05", "neither"),
        ("2025-03-08 09:00-17:00", "neither"),
        ("2025-03-08T12:00+01:75", "neither"),
        ("2025-W10", "neither"),
        ("2025030812", "neither"),
        ("8 Mar 2025 12:00 +01", "neither"),
        ("Sat Mar  8 12:00:00 +04 2025", "neither"),
        ("8 Mar 2025 01:00 GMT PM", "neither"),
        ("8 Mar 2025 12:00 GMT +0100", "neither"),
        ("25 Mar 08 12:00 GMT", "neither"),
        ("Mon, 08 Mar 2025 12:00:00 GMT", "neither"),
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
        for extreme in ("0001-01-01", "9999-12-31T23:59"):
            assert "is read as UTC" in utc_remark("--since", extreme)
        monkeypatch.setenv("TZ", "UTC")
        time.tzset()
        assert utc_remark("--since", "2025-03-08T12:00") == ""
        assert "is read as UTC" in utc_remark("--since", "2999-01-01T12:00")
    finally:
        monkeypatch.undo()
        time.tzset()
