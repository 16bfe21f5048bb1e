"""Parses the times and ages that users type. Times without a zone are UTC, as in raytx's output."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from raytx.errors import DefiniteError, invalid_input
from raytx.limits import ECHO_CHARS_MAX, clipped
from raytx.values.time_forms import ISO_DATE, read_iso

_DAY_MS = 86_400_000
_AMOUNT = r"\d{1,9}(?:\.\d{1,3})?"
# The units are in small letters and in descending order, so that an m cannot stand for months.
_AGE = re.compile(
    rf"""(?=\d) (?:(?P<weeks>{_AMOUNT})w)? (?:(?P<days>{_AMOUNT})d)? (?:(?P<hours>{_AMOUNT})h)?
    (?:(?P<minutes>{_AMOUNT})m)? (?:(?P<seconds>{_AMOUNT})s)? (?:(?P<milliseconds>{_AMOUNT})ms)?""",
    re.VERBOSE,
)
_AGE_YEARS_MAX = 1_000
# Unix times that begin like a date, such as 2026121810, would be in the 2030s.
_UNIX = re.compile(r"(?!20\d\d(0[1-9]|1[0-2])[0-3]\d)\d{10}(\d{3})?")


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


def parse_zoned_time(option: str, text: str) -> int:
    """Like `parse_time`, but refuse a date or clock time without an offset."""
    moment = parse_moment(option, text)
    if not moment.without_zone:
        return max(moment.first_ms, 0)
    clock = datetime.fromtimestamp(max(moment.first_ms, 0) // 1_000, UTC).replace(tzinfo=None)
    raise _invalid_time(
        option,
        text,
        f"has no offset: write {clock.isoformat()}Z for UTC, or {clock.astimezone().isoformat()} "
        "for the local time of this machine",
    )


def parse_moment(option: str, text: str, *, zone_name: str = "UTC") -> Moment:
    """Like `parse_time`; the result also says whether the zone was left out.

    If the caller moves such a time to another zone, it passes `zone_name` for the error message.
    """
    typed = text.strip()
    now_ms = time.time_ns() // 1_000_000
    if _AGE.fullmatch(typed):
        return _at(now_ms - parse_age(option, typed))
    if _UNIX.fullmatch(typed):
        # Pad a time in seconds to the 13 digits of one in milliseconds.
        return _at(int(typed.ljust(13, "0")))
    if typed.lower() == "now":
        return _at(now_ms)
    if typed.lower() in ("today", "yesterday"):
        midnight_ms = now_ms - now_ms % _DAY_MS - (_DAY_MS if typed.lower() == "yesterday" else 0)
        return Moment(midnight_ms, midnight_ms + _DAY_MS - 1, without_zone=True)
    found = read_iso(typed.upper().replace(" UTC", "Z"))
    if found is None:
        raise _invalid_time(
            option,
            text,
            f"is neither a time (2026-12-18T10:00 in {zone_name}, or 2026-12-18T10:00+01:00) nor "
            "an age (15m, 2h)",
        )
    if found.tzinfo:
        return _at(_ms(found))
    first_ms = _ms(found.replace(tzinfo=UTC))
    last_ms = first_ms + _DAY_MS - 1 if ISO_DATE.fullmatch(typed) else first_ms
    return Moment(first_ms, last_ms, without_zone=True)


def parse_age(option: str, text: str) -> int:
    """Parse an age such as 500ms, 90s, 15m, 2h, 1d or 1h30m, to ms."""
    found = _AGE.fullmatch(text.strip())
    if found is None:
        raise _invalid_time(option, text, "is not an age: write 90s, 15m, 2h or 1d")
    with suppress(OverflowError):
        age = timedelta(**{unit: float(amount) for unit, amount in found.groupdict("0").items()})
        if age.days <= _AGE_YEARS_MAX * 365:
            return age // timedelta(milliseconds=1)
    raise _invalid_time(
        option, text, f"is more than {_AGE_YEARS_MAX:,} years: write an age such as 30d"
    )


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


def _ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1_000)


def _at(at_ms: int) -> Moment:
    return Moment(at_ms, at_ms)


def _invalid_time(option: str, text: str, what: str) -> DefiniteError:
    return invalid_input(f"{option}: {clipped(text, ECHO_CHARS_MAX)!r} {what}", option)
