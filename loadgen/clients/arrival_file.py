"""Read recorded arrival times, and the number of arrivals at each time, from a user's table."""

from __future__ import annotations

import re
import shlex
from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import dropwhile, pairwise, takewhile
from pathlib import Path
from typing import Final, NamedTuple

from raytx.loadgen.tables.numbers import AmbiguousError, Numbers, is_number
from raytx.loadgen.tables.table import (
    Table,
    TableError,
    TableFormat,
    TableRow,
    counts_up,
    has_width,
    is_empty,
    is_missing,
    open_tables,
    plain_name,
)
from raytx.loadgen.tables.times import Times, TimeUnit, day_of, is_clock, is_date, is_day

_HEADER_ROWS_MAX = 50


class Recorded(NamedTuple):
    """A file's rows: each row's offset from the first row, and its number of arrivals.

    With `single`, each row is one arrival at exactly its time. `notes` are assumptions that the
    user may want to correct.
    """

    starts_ns: array[int]
    counts: array[int]
    single: bool
    notes: Sequence[str] = ()


class _UnfitError(Exception):
    """The file yields no arrivals with this separator, or in this sheet.

    If every way to read the file fails, the user sees the error of the most plausible way. That is
    the table with a multi-column header, or else the table with the most cells in its first row.
    """

    def __init__(self, message: str, header_width: int = 0) -> None:
        super().__init__(message)
        self.header_width = header_width


class _Layout(NamedTuple):
    """A table with its header line, its number of columns, and the columns to read.

    Attributes:
        time: the index of the time column, or the indexes of the date and time-of-day columns.
        time_name: the header of the first column in `time`, if there is a header.
        count_at: the index of the count column, or -1 if each row is one arrival.
    """

    table: Table
    line: int = 0
    width: int = 1
    time: Sequence[int] = (0,)
    time_name: str = ""
    count_at: int = -1
    notes: Sequence[str] = ()


def read_recorded(path: Path, form: TableFormat) -> Recorded:
    """Read the arrivals of a table; `form.columns` may name `time` and `count`.

    Raises:
        TableError: The message names the row or the ambiguity. Any of `READ_ERRORS` may also be
            raised.
    """
    with open_tables(path, form) as ways:
        tables = [table for table in ways if table.head]
        if not tables:
            return Recorded(array("q"), array("q"), single=True)
        return _read(_choose(tables, form), form)


def _read(layout: _Layout, form: TableFormat) -> Recorded:
    table, line, width, time, time_name, count, notes = layout
    numbers = table.numbers(form)
    for at in (*time, count):
        rows = (row for row in table.head if row.line > line and 0 <= at < len(row.cells))
        numbers.learn((row.cells[at] for row in rows), whole=at == count)
    named = _UNIT.search(time_name)
    unit = form.time_unit or (TimeUnit(named[1].lower()) if named else None)
    times = Times(numbers, form.date_order, unit)
    counts = array("q")
    for row in table.rows():
        if row.line > line and not is_empty(row):
            try:
                _check_width(row, width, max(*time, count))
                times.add(_time(row, time))
                counts.append(_count(numbers, row.cells[count]) if count >= 0 else 1)
            except (ValueError, OverflowError) as error:
                raise TableError(f"row {row.line}: {error}") from None
    try:
        starts_ns = times.offsets_ns()
    except ValueError as error:
        where = f"column {time_name!r}: " if time_name else ""
        raise TableError(f"{where}{error}") from None
    notes = [f"--arrivals: {note}" for note in (*notes, *times.notes)]
    return Recorded(starts_ns, counts, count < 0, notes)


def _check_width(row: TableRow, width: int, last: int) -> None:
    if row.problem:
        raise ValueError(row.problem)
    if len(row.cells) <= last or not has_width([*row.cells, *[""] * width], width):
        raise ValueError(f"it has {len(row.cells)} cells, but the header has {width}")


def _time(row: TableRow, positions: Sequence[int]) -> str:
    parts = [row.cells[at].strip() for at in positions]
    if not all(parts):
        raise ValueError("'' is not a time: fill the cell, or remove the row")
    return " ".join([*map(day_of, parts[:-1]), parts[-1]])


def _count(numbers: Numbers, text: str) -> int:
    try:
        number = numbers.read(text, whole=True)
    except AmbiguousError:
        raise
    except ValueError:
        raise ValueError(f"{text[:40]!r} is not a number of arrivals") from None
    if number != number.to_integral_value() or number < 0:
        raise ValueError(
            f"{text.strip()} is not a valid number of arrivals: use a whole number, 0 or more"
        )
    return int(number)


def _choose(tables: Sequence[Table], form: TableFormat) -> _Layout:
    found: list[_Layout] = []
    unfit: list[tuple[bool, int, str]] = []
    for table in tables:
        try:
            found.append(_find(table, form))
        except _UnfitError as error:
            # Prefer the widest table, because with the wrong separator `09:00:00,12` looks like a
            # single time with a fraction of a second.
            width = error.header_width or len(table.head[0].cells)
            unfit.append((error.header_width > 1, width, str(error)))
    if not found:
        *_, message = max(unfit, key=lambda problem: problem[:2])
        raise TableError(message)
    widest = max(layout.width for layout in found)
    best = [layout for layout in found if layout.width == widest]
    names = [layout.table.name for layout in best]
    if len(best) > 1 and best[0].table.separator is None:
        raise TableError(f"there are times in {' and '.join(names)}: choose one with --sheet")
    if len(best) > 1 and widest > 1:
        raise TableError(f"it can be read as {' or '.join(names)}: put its cells in quotes")
    return best[0]


def _find(table: Table, form: TableFormat) -> _Layout:
    header = _find_header(table.head)
    if header is None:
        first = table.head[0]
        if len(first.cells) > 1:
            raise TableError(
                "it has no header: put a line such as time,requests above "
                f"{','.join(first.cells)[:80]!r}, or remove that line if it is a title"
            )
        return _Layout(table)
    names = header.cells
    below = (row for row in table.head if row.line > header.line and not row.problem)
    if not (body := list(dropwhile(_has_no_value, below))):
        last = table.head[-1]
        raise _UnfitError(f"row {last.line}: {last.problem or 'it contains no time'}")
    if len(body[0].cells) == len(names) + 1 and table.separator != "," and counts_up(body):
        # R writes no header above its column of row numbers.
        names = ["", *names]
    if len(body[0].cells) > len(names) and not has_width(body[0].cells, len(names)):
        raise _UnfitError(
            f"row {body[0].line}: it has {len(body[0].cells)} cells, but the header has "
            f"{len(names)}: if the numbers contain commas, separate the cells with semicolons"
        )
    return _choose_columns(table, header.line, names, body, form)


def _find_header(head: Sequence[TableRow]) -> TableRow | None:
    """Return the header row above the first values, or None if the table has no header."""
    rows = _below_titles(head[:_HEADER_ROWS_MAX])
    named = list(map(_has_no_value, rows))
    if not named[0]:
        return None
    if len(rows) == 1:
        raise _UnfitError("it has no rows below its header")
    for times in (2, 1):
        for at in range(len(rows) - 1):
            if named[at] and not any(named[at + 1 : at + 1 + times]):
                begin = at - sum(1 for _ in takewhile(bool, reversed(named[:at])))
                return _best_header(rows[begin : at + 1])
    raise _UnfitError("it has no column of times such as 12.5 or 2010-12-01 08:26:00")


def _below_titles(rows: Sequence[TableRow]) -> Sequence[TableRow]:
    """Skip title rows such as "Exported,2024-01-31" that come before a recognized header."""
    titles = list(takewhile(_may_be_title, rows[:-1]))
    header = max(filter(_has_no_value, titles), key=_names, default=None)
    if header is None or not _names(header)[1]:
        return rows
    at = rows.index(header)
    shapes = [list(map(_is_value, row.cells)) for row in rows]
    valued = [above for above in range(at) if any(shapes[above])]
    # A row with values in the same columns as a later row may be an arrival rather than a title.
    if not valued or any(shapes[above] in shapes[at:] for above in valued):
        return rows
    return rows[valued[-1] + 1 :]


def _may_be_title(row: TableRow) -> bool:
    first, *others = row.cells or [""]
    return not _is_value(first) or (is_day(first) and not "".join(others).strip())


def _names(row: TableRow) -> tuple[int, int]:
    """Return how many of a row's cells are names, and how many are known column names."""
    filled = [plain_name(cell) for cell in row.cells if cell.strip()]
    return len(filled), sum(name in COUNTS or name in TIMES for name in filled)


def _best_header(rows: Sequence[TableRow]) -> TableRow:
    best = max(rows, key=_names)
    lines = [str(row.line) for row in rows if _names(row) == _names(best)]
    if len(lines) > 1 and len(best.cells) > 1:
        raise TableError(f"lines {' and '.join(lines)} may both be the header: remove one of them")
    return best


def _has_no_value(row: TableRow) -> bool:
    return not row.problem and not any(map(_is_value, row.cells))


def _is_value(cell: str) -> bool:
    return is_number(cell) or is_date(cell)


TIME = "time"
COUNT = "count"
# Header names for the number of arrivals until the next row. The names in the first set apply even
# if the column is empty.
_SURE_COUNTS: Final = frozenset({"count", "requests", "arrivals"})
COUNTS: Final = _SURE_COUNTS.union(
    {"counts", "orders", "transactions", "events", "calls", "hits", "invocations", "visits"}
)
TIMES: Final = frozenset(
    {"time", "times", "timestamp", "ts", "t", "second", "seconds", "at", "date", "datetime"}
)
_INDEXES: Final = frozenset({"", "index", "unnamed0", "row", "rownames", "id", "no", "nr"})
# A column whose name ends in one of these words counts as an index, but only if another column is
# more likely to hold the time. The list includes X, which is R's name for an unnamed column.
_INDEX_ENDINGS: Final = frozenset({"id", "no", "nr", "x"})
_LONG_UNITS: Final = frozenset({"min", "minute", "hour", "day"})
_UNIT = re.compile(r"(?:^|[\W_])(ms|us|ns)\W*$", re.IGNORECASE)
_BETWEEN_WORDS = re.compile(r"[\W_]+|(?<=[a-z])(?=[A-Z])")


class _Column:
    def __init__(self, at: int, name: str, body: Sequence[TableRow], numbers: Numbers) -> None:
        self.at = at
        self.name = name.strip()
        self.plain = plain_name(name)
        self._numbers = numbers
        self.cells = ["".join(row.cells[at : at + 1]).strip() for row in body]
        self.is_dated = is_date(self.cells[0])
        self.is_numeric = is_number(self.cells[0])
        words = _BETWEEN_WORDS.split(self.name)
        self.is_named_time = plain_name(_UNIT.sub("", name)) in TIMES
        self.mentions_time = self.is_named_time or any(word.lower() in TIMES for word in words)
        self.is_named_index = self.plain in _INDEXES or words[-1].lower() in _INDEX_ENDINGS

    @cached_property
    def has_days_only(self) -> bool:
        return all(map(is_day, self.cells))

    @cached_property
    def repeats(self) -> bool:
        return any(cell == following for cell, following in pairwise(self.cells))

    @cached_property
    def never_falls(self) -> bool:
        if self.is_dated:
            return _are_in_order(self.cells)
        try:
            self._numbers.learn(self.cells, whole=False)
            return all(a <= b for a, b in pairwise(map(self._numbers.read, self.cells)))
        except AmbiguousError:
            # Accept the column for now. Reading it later raises an error that names the option for
            # the decimal mark.
            return True
        except (ValueError, OverflowError):
            return False

    @property
    def rises(self) -> bool:
        return self.cells[0] != self.cells[-1] and self.never_falls

    @property
    def may_be_time(self) -> bool:
        """Return False for a duration, or for a date that is the same in every row."""
        return self.rises if self.has_days_only else self.is_dated or self.never_falls


def _choose_columns(
    table: Table, line: int, header: Sequence[str], body: Sequence[TableRow], form: TableFormat
) -> _Layout:
    """Choose the columns from `--column`, or else from the header and the first rows."""
    columns = [_Column(at, name, body, table.numbers(form)) for at, name in enumerate(header)]
    is_guessed = TIME not in form.columns
    if is_guessed:
        times = _time_columns(columns, first_counts_rows=counts_up(body))
    else:
        times = [_named(columns, TIME, form)]
    others = [column for column in columns if column not in times]
    count = _named(columns, COUNT, form) if COUNT in form.columns else _count_column(others)
    others = [column for column in others if column is not count]
    notes: list[str] = []
    if is_guessed:
        notes += _other_times(times[-1], others, first_counts_rows=counts_up(body))
        notes += _coarse_times(times[-1], is_counted=count is not None)
    first = times[0]
    if not first.is_dated and first.plain.removesuffix("s") in _LONG_UNITS and not form.time_unit:
        notes.append(f"{first.name!r} is read as seconds: --duration sets how long it plays")
    if count is None:
        notes += _other_counts(others)
    time_at = [column.at for column in times]
    count_at = -1 if count is None else count.at
    return _Layout(table, line, len(header), time_at, first.name, count_at, notes)


def _time_columns(columns: Sequence[_Column], *, first_counts_rows: bool) -> list[_Column]:
    """Choose the columns that hold the time.

    The default is the first column. If the first column is an index or a count, a column that
    contains dates or is named like a time is chosen instead.
    """
    first = columns[0]
    dated = [column for column in columns if column.is_dated]
    refined = _with_time_of_day(dated)
    if first.is_dated:
        return refined or [first]
    called = (
        dated
        or [column for column in columns if column.is_named_time]
        or [column for column in columns if column.mentions_time and column.is_numeric]
    )
    likely = [column for column in called if column.may_be_time]
    if first_counts_rows:
        has_more = any(column.plain not in COUNTS for column in columns[1:])
        has_rival = bool(likely) or (has_more and first.plain in _INDEXES)
    else:
        # A rising first column with gaps may be either a filtered index or the time. Treat it as
        # the time if a count column follows.
        is_before_count = first.rises and any(
            column.plain in _SURE_COUNTS for column in columns[1:2]
        )
        has_rival = bool(likely) and (bool(dated) or not is_before_count)
    is_other = first.plain in COUNTS or (first.is_named_index and has_rival)
    if first.is_numeric and not is_other and (not dated or first.is_named_time or first.rises):
        return [first]
    choices = dated or likely or called
    if refined or len(choices) == 1:
        return refined or choices
    raise TableError(
        "its time column is ambiguous: choose one with --column time=NAME, with times such as "
        f"12.5 or 2010-12-01 08:26:00; the columns are {_listed(columns)}"
    )


def _with_time_of_day(dated: Sequence[_Column]) -> list[_Column]:
    """Return the date and time-of-day columns, if the time is split across two columns."""
    days = [column for column in dated[:2] if column.has_days_only]
    finer = [column for column in dated[:2] if not column.has_days_only]
    if not days or not finer:
        return []
    (day,) = days
    (other,) = finer
    rows = list(zip(map(day_of, day.cells), other.cells, strict=True))
    if not is_clock(other.cells[0]):
        return [other] if all(whole.startswith(begin) for begin, whole in rows) else []
    # The second column counts as a time of day only if its values increase within each day.
    # Otherwise it may be a duration.
    rises = day.repeats and _are_in_order(map(" ".join, rows))
    return [day, other] if other.is_named_time or rises else []


def _are_in_order(dates: Iterable[str]) -> bool:
    times = Times(Numbers())
    try:
        for text in dates:
            times.add(text)
    except (ValueError, OverflowError):
        return False
    return True


def _count_column(columns: Sequence[_Column]) -> _Column | None:
    named = [column for column in columns if column.plain in COUNTS]
    counts = [column for column in named if any(map(is_number, column.cells))] or [
        column
        for column in named
        if column.plain in _SURE_COUNTS and all(map(is_missing, column.cells))
    ]
    if len(counts) > 1 and counts[0].at != 1:
        choices = _listed(counts, " or ")
        raise TableError(
            f"its count column is ambiguous: choose {choices} with --column count=NAME"
        )
    return counts[0] if counts else None


def _other_times(
    time: _Column, others: Sequence[_Column], *, first_counts_rows: bool
) -> Iterator[str]:
    taken = f"the time is taken from {time.name!r}"
    for column in others:
        if column.is_named_index:
            if column.at == 0 and column.rises and not first_counts_rows and not time.is_dated:
                yield (
                    f"{taken}, not from the index: if the index holds the times, name that "
                    "column time"
                )
        elif _may_be_meant(column, instead_of=time):
            yield f"{taken}; to use another column, pass {_option(TIME, column)}"
            return


def _may_be_meant(column: _Column, instead_of: _Column) -> bool:
    if instead_of.is_dated:
        return column.is_dated and not column.has_days_only and column.rises
    if instead_of.is_named_time or column.is_dated or column.plain in COUNTS:
        return column.is_dated
    return column.mentions_time or column.rises or (column.is_numeric and instead_of.is_named_index)


def _coarse_times(time: _Column, *, is_counted: bool) -> Iterator[str]:
    """Yield a note if the time column may be too coarse, such as only the day or the hour."""
    if time.repeats and (is_counted or time.has_days_only):
        yield (
            f"rows with the same time in {time.name!r} arrive at once: if other columns hold part "
            "of the time, join them into one"
        )


def _other_counts(others: Sequence[_Column]) -> Iterator[str]:
    taken = "each row is read as one arrival"
    for column in others:
        if column.plain in COUNTS and is_missing(column.cells[0]):
            yield f"{taken}, since {column.name!r} has no numbers"
    counts = [
        other for other in others if other.cells[0].isdecimal() and other.plain not in _INDEXES
    ]
    if counts:
        yield (
            f"{taken}, not as the number in {_listed(counts, ' or ')}: "
            f"if that is a count, pass {_option(COUNT, counts[0])}"
        )


def _named(columns: Sequence[_Column], role: str, form: TableFormat) -> _Column:
    name = form.columns[role]
    for column in columns:
        if column.plain == plain_name(name):
            return column
    raise _UnfitError(
        f"--column {role}={name}: there is no such column; the columns are {_listed(columns)}",
        len(columns),
    )


def _option(role: str, column: _Column) -> str:
    return f"--column {role}={shlex.quote(column.name)}"


def _listed(columns: Sequence[_Column], between: str = ", ") -> str:
    return between.join(repr(column.name) for column in columns)
