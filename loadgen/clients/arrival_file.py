"""Read the times of recorded arrivals, and how many came at each, from a user's table."""

from __future__ import annotations

import re
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import Final

from raytx.loadgen.tables.file import TableError
from raytx.loadgen.tables.numbers import AmbiguousError, Numbers, is_number
from raytx.loadgen.tables.rows import Row
from raytx.loadgen.tables.table import (
    Table,
    TableFormat,
    counts_up,
    has_width,
    is_empty,
    is_missing,
    open_tables,
    plain_name,
)
from raytx.loadgen.tables.times import Times, TimeUnit, is_date

TIME, COUNT = "time", "count"
# Names of a column that counts the arrivals until the next row
COUNTS: Final = frozenset(
    {
        "count",
        "counts",
        "requests",
        "arrivals",
        "orders",
        "transactions",
        "events",
        "calls",
        "hits",
        "invocations",
        "visits",
    }
)
TIMES: Final = frozenset(
    {"time", "times", "timestamp", "ts", "t", "second", "seconds", "at", "date", "datetime"}
)
_INDEXES: Final = frozenset({"", "index", "unnamed0", "row", "rownames", "id", "no", "nr"})
_HEADER_ROWS_MAX = 50
_UNIT = re.compile(r"(?:^|[\W_])(ms|us|ns)\W*$", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Recorded:
    """The arrivals that a file recorded.

    Attributes:
        starts_ns: time of each row, from the first one.
        counts: arrivals until the next row.
        single: whether each row is one arrival at exactly its time.
        notes: assumptions about the table that a user may want to correct.
    """

    starts_ns: array[int]
    counts: array[int]
    single: bool
    notes: Sequence[str] = ()


class _UnfitError(Exception):
    """The table does not fit when its cells are separated this way, or when this sheet is read."""


@dataclass(frozen=True, slots=True)
class _Columns:
    """Positions of the time and count columns, and the line above the first value.

    `count` is -1 where each row is one arrival.
    """

    table: Table
    line: int
    header: Sequence[str]
    time: int
    count: int


def read_recorded(path: Path, form: TableFormat) -> Recorded:
    """Read the arrivals of a file.

    Args:
        path: a table as text or a workbook, perhaps compressed.
        form: its format, where the file leaves it open; `columns` may name `time` and `count`.

    Raises:
        TableError: naming the row, or what is ambiguous; and what is in `READ_ERRORS`.
    """
    with open_tables(path, form) as ways:
        tables = [table for table in ways if table.head]
        if not tables:
            return Recorded(array("q"), array("q"), single=True)
        return _read(_choose(tables, form), form)


def _read(columns: _Columns, form: TableFormat) -> Recorded:
    table, line, header, time, count = (
        columns.table,
        columns.line,
        columns.header,
        columns.time,
        columns.count,
    )
    numbers = table.numbers(form)
    for at in (time, count):
        numbers.learn(
            (row.cells[at] for row in table.head if row.line > line and 0 <= at < len(row.cells)),
            whole=at == count,
        )
    unit = _UNIT.search(header[time])
    times = Times(
        numbers, form.date_order, form.time_unit or (TimeUnit(unit[1].lower()) if unit else None)
    )
    counts = array("q")
    for row in table.rows():
        if row.line > line and not is_empty(row):
            try:
                _check_width(row, len(header), max(time, count))
                times.add(row.cells[time])
                counts.append(_count(numbers, row.cells[count]) if count >= 0 else 1)
            except (ValueError, OverflowError) as error:
                raise TableError(f"row {row.line}: {error}") from None
    try:
        starts_ns = times.offsets_ns()
    except ValueError as error:
        raise TableError(str(error)) from None
    return Recorded(starts_ns, counts, count < 0, _notes(columns))


def _check_width(row: Row, width: int, last: int) -> None:
    if row.problem:
        raise ValueError(row.problem)
    if len(row.cells) <= last or not has_width([*row.cells, *[""] * width], width):
        raise ValueError(f"it has {len(row.cells)} cells, the header has {width}")


def _count(numbers: Numbers, text: str) -> int:
    try:
        number = numbers.read(text, whole=True)
    except AmbiguousError:
        raise
    except ValueError:
        raise ValueError(f"{text[:40]!r} is not a number of arrivals") from None
    if number != number.to_integral_value() or number < 0:
        raise ValueError(f"{text.strip()} arrivals: it must be a whole number, 0 or more")
    return int(number)


def _notes(columns: _Columns) -> Sequence[str]:
    """Name other columns that may hold the times or counts, and the option that selects them."""
    first = next(row.cells for row in columns.table.head if row.line > columns.line)
    others = [
        (name.strip(), cell)
        for at, (name, cell) in enumerate(zip(columns.header, first, strict=False))
        if at != columns.time and plain_name(name) not in _INDEXES
    ]
    notes = []
    taken = columns.header[columns.time].strip()
    times = [name for name, cell in others if _may_be_meant(name, cell, instead_of=taken)]
    if times and not is_date(first[columns.time]):
        notes.append(
            f"--arrivals: the time is taken from {taken!r}; if another column is meant: "
            f"--column time={times[0]}"
        )
    counts = [name for name, cell in others if cell.strip().isdecimal()]
    if counts and columns.count < 0:
        names = " or ".join(map(repr, counts))
        notes.append(
            f"--arrivals: each row is read as one arrival, not as the number in {names}: "
            f"if that is a count, pass --column count={counts[0]}"
        )
    return notes


def _may_be_meant(name: str, cell: str, instead_of: str) -> bool:
    """Return whether a column looks more like the time than the column of numbers taken for it."""
    if plain_name(instead_of) in _INDEXES and is_number(cell):
        return plain_name(name) not in COUNTS
    return is_date(cell) or (_is_named_time(name) and not _is_named_time(instead_of))


def _is_named_time(name: str) -> bool:
    return plain_name(_UNIT.sub("", name)) in TIMES


def _choose(tables: Sequence[Table], form: TableFormat) -> _Columns:
    """Choose the sheet, or the separator, with which the table has a column of times."""
    found: list[_Columns] = []
    unfit: list[tuple[int, str]] = []
    for table in tables:
        try:
            found.append(_find(table, form))
        except _UnfitError as error:
            unfit.append((len(table.head[0].cells), str(error)))
    if not found:
        # The separator that splits the first row into most cells is the likeliest one
        raise TableError(max(unfit, key=lambda problem: problem[0])[1])
    widest = max(len(columns.header) for columns in found)
    best = [columns for columns in found if len(columns.header) == widest]
    if len(best) > 1 and best[0].table.separator is None:
        raise TableError(
            f"there are times in {' and '.join(each.table.name for each in best)}: "
            "choose one by --sheet"
        )
    if len(best) > 1 and widest > 1:
        raise TableError(
            f"it can be read as {' or '.join(each.table.name for each in best)}: "
            "write its cells in quotes"
        )
    return best[0]


def _find(table: Table, form: TableFormat) -> _Columns:
    header = _find_header(table.head)
    if header is None:
        first = table.head[0]
        if len(first.cells) > 1:
            raise TableError(
                "it has no header: put a line such as time,requests above "
                f"{','.join(first.cells)[:80]!r}"
            )
        return _Columns(table, 0, [""], 0, -1)
    names = header.cells
    body = list(
        dropwhile(
            _has_no_value, (row for row in table.head if row.line > header.line and not row.problem)
        )
    )
    if not body:
        raise _UnfitError(
            f"row {table.head[-1].line}: {table.head[-1].problem or 'it has no time in it'}"
        )
    if len(body[0].cells) == len(names) + 1 and table.separator != "," and counts_up(body):
        # R writes no name above its row numbers
        names = ["", *names]
    if len(body[0].cells) > len(names) and not has_width(body[0].cells, len(names)):
        raise _UnfitError(
            f"row {body[0].line}: it has {len(body[0].cells)} cells, the header has {len(names)}: "
            "if there are commas in its numbers, separate the cells by semicolons"
        )
    time = _time_column(names, body, form.columns.get(TIME))
    return _Columns(
        table, header.line, names, time, _count_column(names, body, time, form.columns.get(COUNT))
    )


def _find_header(head: Sequence[Row]) -> Row | None:
    """Return the row of names above the first values; None where the first row has values."""
    rows = head[:_HEADER_ROWS_MAX]
    named = list(map(_has_no_value, rows))
    if not named[0]:
        return None
    if len(rows) == 1:
        raise _UnfitError("it has no rows below its header")
    for times in (2, 1):
        for at in range(len(rows) - 1):
            if named[at] and not any(named[at + 1 : at + 1 + times]):
                begin = at - sum(1 for _ in takewhile(bool, reversed(named[:at])))
                return _most_telling(rows[begin : at + 1])
    raise _UnfitError("it has no column of times such as 12.5 or 2010-12-01 08:26:00")


def _most_telling(rows: Sequence[Row]) -> Row:
    """Return the column names from the rows above the values, which may be titles or units, too."""

    def names(row: Row) -> tuple[int, int]:
        filled = [plain_name(cell) for cell in row.cells if cell.strip()]
        return len(filled), sum(name in COUNTS or name in TIMES for name in filled)

    best = max(rows, key=names)
    lines = [str(row.line) for row in rows if names(row) == names(best)]
    if len(lines) > 1 and len(best.cells) > 1:
        raise TableError(f"lines {' and '.join(lines)} may both be the header: remove one of them")
    return best


def _has_no_value(row: Row) -> bool:
    return not row.problem and not any(is_number(cell) or is_date(cell) for cell in row.cells)


def _time_column(header: Sequence[str], body: Sequence[Row], chosen: str | None) -> int:
    """Return the time column: the first one unless it is an index or a count, else a dated one."""
    names = [plain_name(name) for name in header]
    if chosen is not None:
        return _named(names, header, TIME, chosen)
    first = body[0].cells
    dated = [at for at, cell in enumerate(first[: len(names)]) if is_date(cell)]
    if 0 in dated:
        return 0
    called = dated or [at for at, name in enumerate(header) if _is_named_time(name)]
    # An index has gaps where rows were filtered out
    is_index = names[0] in _INDEXES and (called or _counts_rows(names, body))
    may_be = is_number(first[0]) and names[0] not in COUNTS and not is_index
    if may_be and (not dated or names[0] in TIMES or _rises(body)):
        return 0
    if len(called) == 1:
        return called[0]
    names_shown = ", ".join(repr(name.strip()) for name in header)
    raise TableError(
        f"its time column is not clear: choose one by --column time=NAME; there are {names_shown}"
    )


def _rises(body: Sequence[Row]) -> bool:
    """Return whether the numbers of the first column rise, as times do."""
    times = Times(Numbers(point=True), unit=TimeUnit.SECONDS)
    try:
        for row in body:
            times.add(row.cells[0])
        return times.offsets_ns()[-1] > 0
    except (ValueError, IndexError):
        return False


def _counts_rows(names: Sequence[str], body: Sequence[Row]) -> bool:
    """Return whether the first column counts the rows and another column may hold the times."""
    return any(name not in COUNTS for name in names[1:]) and counts_up(body)


def _count_column(header: Sequence[str], body: Sequence[Row], time: int, chosen: str | None) -> int:
    names = [plain_name(name) for name in header]
    if chosen is not None:
        return _named(names, header, COUNT, chosen)
    counts = [
        at
        for at, name in enumerate(names)
        if at != time and name in COUNTS and not _has_words(body, at)
    ]
    if len(counts) > 1 and counts[0] != 1:
        columns = " or ".join(repr(header[at].strip()) for at in counts)
        raise TableError(f"its count column is not clear: choose {columns} by --column count=NAME")
    return counts[0] if counts else -1


def _has_words(body: Sequence[Row], at: int) -> bool:
    """Return whether a column has words and no numbers, as one called "events" may."""
    cells = [cell for row in body for cell in row.cells[at : at + 1] if not is_missing(cell)]
    return bool(cells) and not any(map(is_number, cells))


def _named(names: Sequence[str], header: Sequence[str], role: str, chosen: str) -> int:
    if plain_name(chosen) not in names:
        there = ", ".join(repr(name.strip()) for name in header)
        raise TableError(f"--column {role}={chosen}: there is no such column, but {there}")
    return names.index(plain_name(chosen))
