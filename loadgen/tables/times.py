"""Parse a column of times as a table writes them.

The order of day and month is inferred from all rows. If the order stays ambiguous, the error names
the option to pass.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from enum import StrEnum
from functools import lru_cache, partial
from typing import Final

from raytx.loadgen.tables.numbers import AmbiguousError, Numbers
from raytx.orchestrator.values.time_forms import read_iso

NS: Final = 1_000_000_000
# As Unix seconds this would be the year 5138, so larger numbers must be in another unit.
_SECONDS_MAX = 100_000_000_000
_DAY_S = 86_400
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC).toordinal()
# The range of spreadsheet dates (days since 1899-12-30) for the years 1970 to 2099.
_SERIALS_NS = (25_569 * NS, 73_051 * NS)
# Days that were rounded to six decimals are off by up to 0.0432 s.
_SECOND_OFF_MAX = 0.05
# The maximum length of a date. `_CLOCK` takes quadratic time, and a cell may hold a whole row if
# the separator is wrong.
_DATE_CHARS_MAX = 100
_COMPACT = re.compile(r"((?:19|20)\d{6})(?:[T ]?(\d{4}(?:\d{2})?Z?|\d\d:\d\d.*))?", re.ASCII)
_MIDNIGHT = re.compile(r"[T ](?:0?0:00(?::00(?:\.0+)?)?Z?|12:00(?::00)? ?AM)$", re.ASCII)
_CLOCK = re.compile(
    r"(.*?)[T ,:]*\b(\d{1,2}):(\d{2})(?::(\d{2}(?:[.,]\d+)?))? ?"
    r"(?:([AaPp])\.?[Mm]\.?)?(?: ?(?:Z|UTC|GMT))?(?: ([+-]\d\d):?(\d\d))?",
    re.ASCII,
)


class DateOrder(StrEnum):
    """The order of day, month and year in a date such as 03/04/05."""

    YEAR_FIRST = "ymd"
    DAY_FIRST = "dmy"
    MONTH_FIRST = "mdy"


class TimeUnit(StrEnum):
    """The unit of numeric times; spreadsheets store dates as days."""

    SECONDS = "s"
    MILLISECONDS = "ms"
    MICROSECONDS = "us"
    NANOSECONDS = "ns"
    DAYS = "days"


_UNIT_NS: Final = {
    TimeUnit.SECONDS: NS,
    TimeUnit.MILLISECONDS: 1_000_000,
    TimeUnit.MICROSECONDS: 1_000,
    TimeUnit.NANOSECONDS: 1,
    TimeUnit.DAYS: _DAY_S * NS,
}
_NAMED: Final = (
    "%d %b %Y",
    "%d-%b-%Y",
    "%d-%b-%y",
    "%d/%b/%Y",
    "%d %B %Y",
    "%b %d %Y",
    "%b %d, %Y",
    "%B %d, %Y",
    "%a %b %d %Y",
    "%a, %d %b %Y",
)
_DATES: Final = {
    DateOrder.YEAR_FIRST: ("%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%y-%m-%d", "%y/%m/%d", *_NAMED),
    DateOrder.DAY_FIRST: (
        "%d/%m/%Y",
        "%d.%m.%Y",
        "%d-%m-%Y",
        "%d/%m/%y",
        "%d.%m.%y",
        "%d-%m-%y",
        *_NAMED,
    ),
    DateOrder.MONTH_FIRST: ("%m/%d/%Y", "%m-%d-%Y", "%m/%d/%y", "%m-%d-%y", *_NAMED),
}


class Times:
    """A column of times in ascending order.

    If `order` is not given, the date order is inferred from the rows. If `unit` is not given,
    numbers are read as seconds, unless they are too large or look like a spreadsheet's dates.
    """

    def __init__(
        self, numbers: Numbers, order: DateOrder | None = None, unit: TimeUnit | None = None
    ) -> None:
        self._numbers = numbers
        self._unit = unit
        self._ways: dict[DateOrder | None, tuple[Callable[[str], int], array[int]]] = {
            each: (partial(_date_ns, order=each), array("q"))
            for each in DateOrder
            if order in {None, each}
        }
        self._ways[None] = self._number_ns, array("q")
        self._first = ""

    def add(self, text: str) -> None:
        """Add the next row's time; raise ValueError if it is invalid or earlier than the last."""
        text = text.strip()
        self._first = self._first or text
        failed: list[tuple[DateOrder | None, ValueError]] = []
        for order, (read, found) in self._ways.items():
            try:
                found.append(_not_before(found, read(text)))
            except ValueError as error:
                failed.append((order, error))
        if len(failed) == len(self._ways):
            raise failed[-1][1]
        for order, _ in failed:
            del self._ways[order]

    def offsets_ns(self) -> array[int]:
        """Return all times relative to the first; raise ValueError if they are ambiguous."""
        dates = {
            order: _from_first(found)
            for order, (_, found) in self._ways.items()
            if order is not None
        }
        if not dates:
            found = self._ways[None][1]
            if self._unit is None and _are_serials(found):
                raise ValueError(
                    f"{self._first!r} looks like a spreadsheet's date, in days: pass --time-unit "
                    "days or --time-unit s"
                )
            return _from_first(found)
        first, *others = dates.values()
        if any(other != first for other in others):
            orders = " or ".join(dates)
            raise ValueError(
                f"dates such as {self._first!r} are ambiguous: pass --date-order {orders}"
            )
        return first

    @property
    def notes(self) -> list[str]:
        """Assumptions about the times that a user may want to correct."""
        if self._unit or None not in self._ways or not _may_be_serials(self._ways[None][1]):
            return []
        remedy = "if they are a spreadsheet's dates, pass --time-unit days"
        return [f"times such as {self._first!r} are read as seconds: {remedy}"]

    def _number_ns(self, text: str) -> int:
        try:
            number = float(self._numbers.read(text))
        except AmbiguousError:
            raise
        except ValueError:
            raise ValueError(
                f"{text[:40]!r} is not a time such as 12.5 or 2010-12-01 08:26:00"
            ) from None
        if self._unit is None and abs(number) >= _SECONDS_MAX:
            raise ValueError(
                f"{text!r} is too large for seconds: give its unit with --time-unit ms, us or ns"
            )
        at_ns = int(number * _UNIT_NS[self._unit or TimeUnit.SECONDS])
        if abs(at_ns) >= 1 << 63:
            raise ValueError(f"{text[:40]!r} is out of range")
        return at_ns


@lru_cache(4_096)
def is_date(text: str) -> bool:
    for order in DateOrder:
        with suppress(ValueError):
            _date_ns(text.strip(), order)
            return True
    return False


def is_day(text: str) -> bool:
    text = day_of(text)
    compact = _COMPACT.fullmatch(text)
    return ":" not in text and not (compact and compact[2]) and is_date(text)


def day_of(text: str) -> str:
    """Return a date without the time 00:00:00 that databases append to dates."""
    return _MIDNIGHT.sub("", text.strip())


def is_clock(text: str) -> bool:
    found = _CLOCK.fullmatch(text.strip())
    return found is not None and not found[1]


def _not_before(found: array[int], at_ns: int) -> int:
    if found and at_ns < found[-1]:
        raise ValueError("it is earlier than the previous time")
    return at_ns


def _from_first(found: array[int]) -> array[int]:
    return array("q", [at_ns - found[0] for at_ns in found])


def _may_be_serials(found: array[int]) -> bool:
    least, most = _SERIALS_NS
    return bool(found) and least <= found[0] and found[-1] < most


def _are_serials(found: array[int]) -> bool:
    """Return whether numbers are probably a spreadsheet's dates, and not seconds since midnight.

    The numbers are taken for dates if they have fractions and meet one of two conditions. Either
    they span less than a second when read as seconds, or they all fall on whole seconds when read
    as days.
    """
    if not _may_be_serials(found) or not any(at_ns % NS for at_ns in found):
        return False
    if found[-1] - found[0] < NS:
        return True
    seconds = (at_ns / NS * _DAY_S for at_ns in found)
    return all(abs(second - round(second)) < _SECOND_OFF_MAX for second in seconds)


def _date_ns(text: str, order: DateOrder) -> int:
    """Return a date or a time of day in ns. A value without an offset is read as UTC."""
    if len(text) > _DATE_CHARS_MAX:
        raise ValueError(f"{text[:40]!r} is not a date")
    if order is DateOrder.YEAR_FIRST and ((compact := _COMPACT.fullmatch(text)) or "-" in text):
        moment = read_iso("T".join(compact.groups("00")) if compact else text)
        if moment is not None:
            whole = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
            return int(whole.timestamp()) * NS + whole.microsecond * 1_000
    found = _CLOCK.fullmatch(text)
    if found is None:
        return _day(text, order) * _DAY_S * NS
    return (_day(found[1], order) if found[1] else 0) * _DAY_S * NS + _clock_ns(found)


@lru_cache(4_096)
def _day(text: str, order: DateOrder) -> int:
    for form in _DATES[order]:
        try:
            return datetime.strptime(text, form).toordinal() - _EPOCH  # noqa: DTZ007 - a day alone
        except ValueError:
            continue
    raise ValueError(f"{text[:40]!r} is not a date")


def _clock_ns(found: re.Match[str]) -> int:
    hour = int(found[2])
    minute = int(found[3])
    half = (found[5] or "").lower()
    second = float((found[4] or "0").replace(",", "."))
    hours_max = 12 if half == "a" else 23
    if hour > hours_max or max(minute, int(found[7] or 0)) >= 60 or second >= 61:  # noqa: PLR2004 - of a clock
        raise ValueError(f"{found[0][:40]!r} is not a time of day")
    if half:
        hour = hour % 12 + (12 if half == "p" else 0)
    if found[6]:
        hour = hour - int(found[6])
        minute = minute - int(found[6][0] + found[7])
    return (hour * 3_600 + minute * 60) * NS + round(second * NS)
