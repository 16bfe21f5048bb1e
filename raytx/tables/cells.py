"""Read the numbers and times of a table's cells. An ambiguous cell is refused, never guessed."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal, InvalidOperation
from enum import StrEnum
from typing import Final, Self

from raytx.values.time_forms import read_iso

NS: Final = 1_000_000_000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
# As Unix seconds this would be the year 5138, so larger numbers must be in another unit.
_SECONDS_MAX = 100_000_000_000
# A spreadsheet's dates of the years 1970 to 2099, in days since 1899-12-30.
_SPREADSHEET_DAYS = range(25_569, 73_051)
_DIGITS_MAX = 40
_CURRENCIES = "£$€ \u00a0"


class DecimalMark(StrEnum):
    POINT = "point"
    COMMA = "comma"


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
    TimeUnit.DAYS: 86_400 * NS,
}
_GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}( \d{3})+(\..*)?")
# For each decimal mark, the translation that makes it a point, and thousands separators spaces.
_TO_POINT: Final = {
    DecimalMark.POINT: str.maketrans(",'\u2019\u00a0\u202f", "     "),
    DecimalMark.COMMA: str.maketrans(",.'\u2019\u00a0\u202f", ".     "),
}


class AmbiguousError(ValueError):
    """A cell has two meanings; the message names the option that settles it."""


class NumericCell(str):
    """The text of a workbook's numeric cell, whose decimal mark is always a point."""

    __slots__ = ()

    def strip(self, _: str | None = None, /) -> Self:
        return self


class Numbers:
    """Reads the numbers of one table. All that are saved as text have the same decimal mark.

    Unless `mark` is given, the first number that fits only one mark settles it. With
    `point_is_usual`, as in a comma-separated file, 1.234 settles it too.
    """

    def __init__(self, mark: DecimalMark | None, *, point_is_usual: bool) -> None:
        self._mark = mark
        self._point_is_usual = point_is_usual

    def read(self, text: str) -> Decimal | None:
        """Return the number in a cell, or None if it has none; raise `AmbiguousError` if two."""
        if isinstance(text, NumericCell):
            return _decimal(text, DecimalMark.POINT)
        if self._mark is not None:
            return _decimal(text, self._mark)
        point = _decimal(text, DecimalMark.POINT)
        if "." not in text and "," not in text:
            return point
        comma = _decimal(text, DecimalMark.COMMA)
        if point is None and comma is None:
            return None
        if point is not None and comma is not None and not (self._point_is_usual and "." in text):
            raise AmbiguousError(
                f"{text.strip()!r} may be {point} or {comma}: pass --decimal point or --decimal "
                "comma"
            )
        self._mark = DecimalMark.COMMA if point is None else DecimalMark.POINT
        return self.read(text)


def _decimal(text: str, mark: DecimalMark) -> Decimal | None:
    digits = text.strip().strip(_CURRENCIES).translate(_TO_POINT[mark])
    if _GROUPED.fullmatch(digits):
        digits = digits.replace(" ", "")
    # `Decimal` would ignore underscores, and a misplaced separator at either end.
    if " " in digits or "_" in digits:
        return None
    try:
        number = Decimal(digits)
    except InvalidOperation:
        return None
    return number if number.is_finite() and number.adjusted() < _DIGITS_MAX else None


def date_reader(date_format: str | None) -> Callable[[str], int]:
    """Return a function that reads a date as Unix time in ns, or raises ValueError.

    Dates are in ISO 8601 unless a format of `strptime` is given, and in UTC unless they have an
    offset.
    """

    def read(text: str) -> int:
        moment = read_iso(text) if date_format is None else _formatted(text, date_format)
        if moment is None:
            raise _not_a_time(text)
        if moment.tzinfo is None:
            moment = moment.replace(tzinfo=UTC)
        return (moment - _EPOCH) // _MICROSECOND * 1_000

    return read


def _formatted(text: str, date_format: str) -> datetime:
    try:
        return datetime.strptime(text, date_format)  # noqa: DTZ007 - the offset is optional
    except ValueError, re.error:
        raise ValueError(f"{text[:40]!r} does not match --date-format {date_format!r}") from None


def elapsed_reader(numbers: Numbers, unit: TimeUnit | None, first: str) -> Callable[[str], int]:
    """Return a function that reads a numeric time in ns, or raises ValueError.

    The unit is seconds by default, unless the `first` time leaves that in doubt.
    """
    start = numbers.read(first) or Decimal(0)
    if unit is None and abs(start) >= _SECONDS_MAX:
        raise ValueError(
            f"{first!r} is too large for seconds: pass --time-unit ms, us or ns, or --date-format "
            "if it is a date"
        )
    if unit is None and int(start) in _SPREADSHEET_DAYS:
        raise ValueError(
            f"{first!r} may be seconds or a spreadsheet's date: pass --time-unit s or --time-unit "
            "days"
        )
    unit_ns = _UNIT_NS[unit or TimeUnit.SECONDS]

    def read(text: str) -> int:
        number = numbers.read(text)
        if number is None:
            raise _not_a_time(text)
        return int(number * unit_ns)

    return read


def _not_a_time(text: str) -> ValueError:
    return ValueError(
        f"{text[:40]!r} is not a time such as 12.5 or 2010-12-01 08:26:00: describe other dates "
        "with an option such as --date-format '%d/%m/%Y %H:%M'"
    )
