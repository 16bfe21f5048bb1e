"""Parses the times and ages that users type. Times without a zone are UTC, as in raytx's output."""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime
from fractions import Fraction
from typing import NamedTuple

from raytx.orchestrator.errors import DefiniteError, invalid_input
from raytx.orchestrator.limits import ECHO_CHARS_MAX, clipped
from raytx.orchestrator.values.time_forms import ISO_DATE, read_iso, read_mail_time

_DAY_MS = 86_400_000
_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": _DAY_MS, "w": 7 * _DAY_MS}
_UNIT = r"(ms|s|m|h|d|w|secs?|seconds?|mins?|minutes?|hrs?|hours?|days?|weeks?)"
_PART = re.compile(rf"(\d{{1,9}}(?:\.\d{{1,3}})?) ?{_UNIT}(?![a-z]) ?")
_AGE = re.compile(rf"(?:-(?!.*ago))?((?:{_PART.pattern})+)(?:ago)?")
# An m may stand for months if it is a capital or comes before days or weeks, unless it is next to
# hours or seconds, as in 1H30M.
_MINUTES_FOR_CERTAIN = re.compile(r"(?i:h[a-z]* ?[\d.]+ ?m|m ?[\d.]+ ?s)")
_MAYBE_MONTHS = re.compile(r"\d ?(?:M(?![a-zA-Z])|[mM] ?[\d.]+ ?[dDwW])")
_AGE_YEARS_MAX = 1_000
# Common spellings that differ from ISO 8601, and their replacements.
_SPELLINGS = (
    (re.compile(r" ?(UTC|GMT|Z)$"), "Z"),
    (re.compile(r" (?=[+-]\d\d(:?\d\d)?$)"), ""),
    (re.compile(r"^(\d{4})[/.](\d\d?)[/.](\d\d?)(?!\d)"), r"\1-\2-\3"),
    (re.compile(r"^(\d\d?)\.(\d\d?)\.(\d{4})(?!\d)"), r"\3-\2-\1"),
    (re.compile(r"^(\d{4})-(\d)(?=-)"), r"\1-0\2"),
    (re.compile(r"^(\d{4}-\d\d)-(\d)(?!\d)"), r"\1-0\2"),
    (re.compile(r"(?<=[ T])(\d)(?=:)"), r"0\1"),
)
_SLASHES = re.compile(r"\d\d?/\d\d?/\d\d")
# Unix times that begin like a date, such as 2026121810, would be in the 2030s.
_UNIX = re.compile(r"(?!20\d\d(0[1-9]|1[0-2])[0-3]\d)\d{10}(\d{3})?")
_DATE_AND_OFFSET = re.compile(r"(\d{4}-\d\d-\d\d) ?([+-]\d\d(?::?\d\d)?|Z|UTC)")


class Moment(NamedTuple):
    """A point in time or a whole day, given by its first and last millisecond in Unix ms."""

    first_ms: int
    last_ms: int
    without_zone: bool = False


def parse_time(option: str, text: str | None, *, last: bool = False) -> int | None:
    """Parse a time, a day, a Unix timestamp (in seconds or ms) or an age, and return Unix ms.

    A day may also be `today` or `yesterday`, in UTC. With `last`, a day is parsed as its last
    millisecond. An invalid value raises E_INVALID_INPUT, with `option` in the message.
    """
    if text is None:
        return None
    moment = parse_moment(option, text)
    return max(moment.last_ms if last else moment.first_ms, 0)


def parse_moment(option: str, text: str) -> Moment:
    """Like `parse_time`; the result also says whether the zone was left out."""
    typed = " ".join(text.replace("\N{MINUS SIGN}", "-").split())
    now_ms = time.time_ns() // 1_000_000
    if _AGE.fullmatch(typed.lower()):
        return _at(now_ms - parse_age(option, typed))
    if _UNIX.fullmatch(typed):
        # Pad a time in seconds to the 13 digits of one in milliseconds.
        return _at(int(typed.ljust(13, "0")))
    if typed.lower() == "now":
        return _at(now_ms)
    if typed.lower() in ("today", "yesterday"):
        midnight_ms = now_ms - now_ms % _DAY_MS - (_DAY_MS if typed.lower() == "yesterday" else 0)
        return Moment(midnight_ms, midnight_ms + _DAY_MS - 1, without_zone=True)
    if _SLASHES.match(typed):
        raise _invalid_time(
            option, text, "is ambiguous about which part is the month: write it like 2026-12-18"
        )
    if parts := _DATE_AND_OFFSET.fullmatch(typed):
        example = f"{parts[1]}T00:00+01:00"
        raise _invalid_time(
            option, text, f"has an offset but no time of day: write it like {example}"
        )
    found = _calendar(typed)
    if found is None:
        raise _invalid_time(
            option,
            text,
            "is neither a time (2026-12-18T10:00 in UTC, or 2026-12-18T10:00+01:00) nor an age "
            "(15m, 2h)",
        )
    return found


def parse_age(option: str, text: str) -> int:
    """Parse an age such as 500ms, 90s, 15m, 2h, 1d or 1h30m, to ms."""
    typed = " ".join(text.split())
    found = _AGE.fullmatch(typed.lower())
    if found is None:
        raise _invalid_time(option, text, "is not an age: write 90s, 15m, 2h or 1d")
    if _MAYBE_MONTHS.search(_MINUTES_FOR_CERTAIN.sub("", typed)):
        raise _invalid_time(
            option, text, "may mean months or minutes: write 6min for minutes, or 180d for months"
        )
    age_ms = sum(
        int(Fraction(part[1]) * _UNIT_MS[part[2] if part[2] == "ms" else part[2][0]])
        for part in _PART.finditer(found[1])
    )
    if age_ms > _AGE_YEARS_MAX * 365 * _DAY_MS:
        raise _invalid_time(
            option, text, f"is more than {_AGE_YEARS_MAX:,} years: write an age such as 30d"
        )
    return age_ms


def utc_remark(option: str, text: str | None) -> str:
    """Return a note that a time was read as UTC, if the user may have meant local time.

    Returns "" otherwise.
    """
    if text is None:
        return ""
    moment = parse_moment(option, text)
    now_ms = time.time_ns() // 1_000_000
    is_local = time.localtime(max(moment.first_ms, 0) // 1_000).tm_gmtoff
    if not moment.without_zone or not (is_local or moment.first_ms > now_ms):
        return ""
    return (
        f"{option} {text} is read as UTC, where it is {datetime.now(UTC):%H:%M} now; for local "
        "time, write a time with an offset, such as 2026-12-18T00:00+01:00"
    )


def _calendar(typed: str) -> Moment | None:
    spelt = typed.upper()
    for pattern, iso in _SPELLINGS:
        spelt = pattern.sub(iso, spelt)
    found = read_iso(spelt) or read_mail_time(typed)
    if found is None:
        return None
    if found.tzinfo:
        return _at(_ms(found))
    first_ms = _ms(found.replace(tzinfo=UTC))
    last_ms = first_ms + _DAY_MS - 1 if ISO_DATE.fullmatch(spelt) else first_ms
    return Moment(first_ms, last_ms, without_zone=True)


def _ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1_000)


def _at(at_ms: int) -> Moment:
    return Moment(at_ms, at_ms)


def _invalid_time(option: str, text: str, what: str) -> DefiniteError:
    return invalid_input(f"{option}: {clipped(text, ECHO_CHARS_MAX)!r} {what}", option)
