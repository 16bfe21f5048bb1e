"""Cron expressions: a strict grammar for their fields, and the times of their ticks.

An interval such as `*/45` is counted afresh in each hour, day or month.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

MINUTE_MS: Final = 60_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)
_TERM: Final = re.compile(r"(?:\*|(\w+)(?:-(\w+))?)(?:/([0-9]{1,9}))?", re.ASCII)
_TICK_KEY: Final = re.compile(r"(\w+)/\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d{3})?Z", re.ASCII)


class CronError(ValueError):
    """An expression is not valid. The message continues a sentence about the expression."""


class _Field(NamedTuple):
    """A field whose values repeat after `period`. `special` matches its other terms."""

    name: str
    first: int
    last: int
    period: int
    examples: str
    names: tuple[str, ...] = ()
    special: str = "(?!)"

    def checked(self, term: str) -> str:
        """Return one term of a list in the form that cronsim reads, or raise `CronError`."""
        if re.fullmatch(self.special, term):
            return term
        if not (match := _TERM.fullmatch(term)):
            raise self._malformed(term)
        start, end, step = match.groups()
        low, high = (bound and self._value(bound, term) for bound in (start, end))
        if step and not 1 <= int(step) <= self.period:
            raise CronError(
                f"has the step {term!r} in its {self.name} field. A step counts within its field, "
                f'so it must be 1 to {self.period}. Write "0 */2 * * *" for every two hours, and '
                "use several schedules for a period such as 90 minutes"
            )
        if not end or int(low) <= int(high):
            return term
        # Sunday is both the first and the last day of the week.
        if int(high) + self.period == self.last:
            return term.replace(f"-{end}", f"-{self.last}")
        raise CronError(
            f"has the range {term!r} in its {self.name} field, which runs backwards: write "
            f"{low}-{self.last},{self.first}-{high}"
        )

    def _value(self, text: str, term: str) -> int:
        if text in self.names:
            return self.first + self.names.index(text)
        if re.fullmatch("[0-9]{1,9}", text) and self.first <= int(text) <= self.last:
            return int(text)
        raise self._malformed(term)

    def _malformed(self, term: str) -> CronError:
        names = f" or {self.names[0]}-{self.names[-1]}" if self.names else ""
        return CronError(
            f"has {term!r} in its {self.name} field, which takes {self.first}-{self.last}{names} "
            f"in forms such as {self.examples}"
        )


_DAYS: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_MONTHS: Final = (
    *("JAN", "FEB", "MAR", "APR", "MAY", "JUN"),
    *("JUL", "AUG", "SEP", "OCT", "NOV", "DEC"),
)
_FIELDS: Final = (
    _Field("minute", first=0, last=59, period=60, examples="`*`, `5`, `0,30`, `0-10` or `*/15`"),
    _Field("hour", first=0, last=23, period=24, examples="`*`, `2`, `6,18`, `9-17` or `*/6`"),
    _Field(
        "day of month",
        first=1,
        last=31,
        period=31,
        examples="`*`, `1,15`, `1-7` or `L` (the last)",
        special="LW?",
    ),
    _Field(
        "month",
        first=1,
        last=12,
        period=12,
        examples="`*`, `JAN,JUL`, `4-9` or `*/3`",
        names=_MONTHS,
    ),
    _Field(
        "day of week",
        first=0,
        last=7,
        period=7,
        examples="`*`, `SAT,SUN`, `MON-FRI`, `MON#1` (the first Monday) or `5L` (the last Friday)",
        names=_DAYS,
        special=rf"0*[0-7]L|(0*[0-7]|{'|'.join(_DAYS)})#0*[1-5]",
    ),
)


class Cron(NamedTuple):
    """The ticks of an expression in a time zone. Times are in Unix ms.

    If the clocks skip the fixed time of a tick, the tick moves to the end of the gap. Ticks that
    meet there follow each other by one millisecond, so that each has its own time and key.
    """

    expression: str
    zone: str

    @classmethod
    def parse(cls, expression: object, zone: str) -> Cron:
        """Check a user's expression, or raise `CronError`."""
        if not isinstance(expression, str) or len(expression.split()) != len(_FIELDS):
            names = ", ".join(field.name for field in _FIELDS)
            raise CronError(f'must have five fields ({names}), such as "0 2 * * *"')
        fields = zip(_FIELDS, expression.upper().split(), strict=True)
        texts = (",".join(map(field.checked, text.split(","))) for field, text in fields)
        cron = cls(" ".join(texts), zone)
        try:
            next(cron.ticks_after(0))
        except CronSimError, StopIteration:
            raise CronError("matches no date") from None
        return cron

    @classmethod
    def of_rule(cls, rule: str) -> Cron:
        """Read a stored `Schedule.rule`, which earlier releases checked less strictly."""
        expression, _, zone = rule.rpartition(" ")
        try:
            return cls.parse(expression, zone)
        except CronError:
            return cls(expression, zone)

    def ticks_after(self, after_ms: int) -> Iterator[int]:
        return (at_ms for at_ms, _ in self._ticks(after_ms))

    def local_time(self, tick_ms: int) -> datetime:
        """Return a tick's time in the zone. Ticks that meet keep the times in the expression."""
        minute_ms = tick_ms - tick_ms % MINUTE_MS
        ticks = self._ticks(minute_ms - 1)
        met = dict(takewhile(lambda tick: tick[0] < minute_ms + MINUTE_MS, ticks))
        return met[tick_ms] if len(met) > 1 else self._local(tick_ms)

    def _ticks(self, after_ms: int) -> Iterator[tuple[int, datetime]]:
        """Yield each tick with the local time that the expression gives it."""
        is_fixed = not any(field.startswith("*") for field in self.expression.split()[:2])
        candidates = self._fixed(after_ms) if is_fixed else self._repeating(after_ms)
        for at_ms, local in candidates:
            # When clocks go back, a later local time may be an earlier moment.
            if at_ms > after_ms:
                after_ms = at_ms
                yield at_ms, local

    def _repeating(self, after_ms: int) -> Iterator[tuple[int, datetime]]:
        return ((_in_ms(tick), tick) for tick in CronSim(self.expression, self._local(after_ms)))

    def _fixed(self, after_ms: int) -> Iterator[tuple[int, datetime]]:
        # Begin a minute early, which is before the gap if some ticks that met are still to come.
        start = self._local(after_ms - MINUTE_MS)
        at_ms = None
        for tick in CronSim(self.expression, start.replace(tzinfo=None, fold=0)):
            moved = local = tick.replace(tzinfo=start.tzinfo)
            while moved != self._local(_in_ms(moved)):
                moved += timedelta(minutes=1)
            at_ms = _in_ms(moved) if at_ms is None else max(_in_ms(moved), at_ms + 1)
            yield at_ms, local

    def _local(self, at_ms: int) -> datetime:
        return (_EPOCH + at_ms * _MS).astimezone(ZoneInfo(self.zone))


def needs_both_days(rule: str) -> bool:
    """Whether a day must match both day fields of an expression, although both are restricted.

    Unix cron does this if one of them begins with `*`, and deployed schedules may rely on it.
    """
    # The day of the month and the day of the week.
    days = rule.split()[2:5:2]
    return "*" not in days and any(field.startswith("*") for field in days)


def tick_text(tick_ms: int) -> str:
    """Return a tick's time as its key has it."""
    fraction = f".{tick_ms % 1_000:03}" if tick_ms % 1_000 else ""
    return f"{_EPOCH + tick_ms * _MS:%Y-%m-%dT%H:%M:%S}{fraction}Z"


def schedule_of_key(key: str) -> str:
    """Return the name of the schedule that would give this key to a tick, or ""."""
    found = _TICK_KEY.fullmatch(key)
    return found[1] if found else ""


def _in_ms(at: datetime) -> int:
    return (at - _EPOCH) // _MS
