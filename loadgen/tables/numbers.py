"""Parse numbers as a table writes them: 1,234.5 or 1.234,5.

The decimal mark of an ambiguous number is inferred from the table's other numbers. If the mark
stays ambiguous, the error names the option to pass.
"""

import re
from collections import Counter
from collections.abc import Iterable
from decimal import Decimal
from enum import StrEnum
from typing import Final

POINT = "."
COMMA = ","


class DecimalMark(StrEnum):
    POINT = "point"
    COMMA = "comma"


MARKS: Final = {DecimalMark.POINT: POINT, DecimalMark.COMMA: COMMA}
CURRENCIES: Final = "£$€ "
EITHER: Final = POINT + COMMA
_DIGITS_MAX = 40
_MINUS = str.maketrans("−–", "--")  # noqa: RUF001 - dashes from word processors
_GROUPS = " '’\u00a0\u2009\u202f"  # noqa: RUF001 - likewise


def _pattern(decimal: str, group: str) -> re.Pattern[str]:
    groups = "|".join(rf"[1-9]\d{{0,2}}(?:{re.escape(mark)}\d{{3}})+" for mark in group + _GROUPS)
    return re.compile(
        rf"(?=\D?\d)(?:{groups}|\d*)(?:{re.escape(decimal)}\d*)?(?:[eE][+-]?\d{{1,2}})?", re.ASCII
    )


_PATTERNS = {POINT: _pattern(POINT, COMMA), COMMA: _pattern(COMMA, POINT)}


class AmbiguousError(ValueError):
    """No cell shows which decimal mark is used; the message names the option to pass."""


class Numbers:
    """Parses the numbers of one table. The decimal mark is inferred unless `decimal` is given.

    `point` is set for a comma-separated file, where a decimal comma is unlikely. An ambiguous 1.234
    is then read with a decimal point.
    """

    def __init__(self, decimal: str | None = None, *, point: bool = False) -> None:
        self.decimal = decimal
        self._point = point
        self._marks_seen: Counter[str] = Counter()

    def learn(self, texts: Iterable[str], *, whole: bool = False) -> None:
        """Note the decimal mark that a column's unambiguous numbers use.

        Set `whole` for a column of integers, in which 1,450 can only mean 1450.
        """
        for text in texts:
            marks = _marks(_readings(text), whole=whole)
            if len(marks) == 1:
                self._marks_seen[marks[0]] += 1

    def read(self, text: str, *, whole: bool = False) -> Decimal:
        """Return the number in a cell. `whole` means the same as in `learn`.

        Raises:
            AmbiguousError: The decimal mark cannot be determined.
            ValueError: The cell is not a number.
        """
        if text.isascii() and text.isdecimal() and len(text) <= _DIGITS_MAX:
            return Decimal(text)
        readings = _readings(text)
        if self.decimal is None:
            self._settle(text, _marks(readings, whole=whole))
        number = readings.get(self.decimal or POINT)
        if number is None:
            raise ValueError(f"{text[:40]!r} is not a number")
        return number

    def _settle(self, text: str, marks: str) -> None:
        """Choose the table's most frequent decimal mark or, on a tie, this number's own mark."""
        (most, times), (_, less) = [*self._marks_seen.most_common(2), ("", 0), ("", 0)][:2]
        if times > less:
            self.decimal = most
        elif len(marks) == 1:
            self.decimal = marks
        elif marks == EITHER and self._point and POINT in text:
            self.decimal = POINT
        elif marks == EITHER:
            point, comma = _readings(text).values()
            raise AmbiguousError(
                f"{text.strip()!r} may be {point} or {comma}: pass --decimal point or --decimal "
                "comma"
            )


def is_number(text: str) -> bool:
    return bool(_readings(text))


def _readings(text: str) -> dict[str, Decimal]:
    digits, negative = _unsigned(text)
    if len(digits) > _DIGITS_MAX:
        return {}
    found = {}
    for decimal, pattern in _PATTERNS.items():
        if pattern.fullmatch(digits):
            plain = "".join(
                mark for mark in digits if mark == decimal or mark.isalnum() or mark in "+-"
            )
            number = Decimal(plain.replace(decimal, POINT))
            found[decimal] = -number if negative else number
    return found


def _marks(readings: dict[str, Decimal], *, whole: bool) -> str:
    """Return the possible decimal marks of a number, or "" if the mark makes no difference."""
    if len(set(readings.values())) == 1 and len(readings) == len(_PATTERNS):
        return ""
    return "".join(
        mark
        for mark, number in readings.items()
        if not whole or number == number.to_integral_value()
    )


def _unsigned(text: str) -> tuple[str, bool]:
    """Return the digits and whether the number is negative, as in -2, 2- or (2)."""
    digits = text.strip().strip(CURRENCIES).translate(_MINUS)
    if digits.startswith("(") and digits.endswith(")"):
        return digits[1:-1].strip(CURRENCIES), True
    if digits.startswith(("-", "+")):
        return digits[1:].strip(CURRENCIES), digits[0] == "-"
    return (digits[:-1].rstrip(), True) if digits.endswith("-") else (digits, False)
