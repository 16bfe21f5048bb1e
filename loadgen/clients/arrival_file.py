"""Read the times of recorded arrivals, and how many came at each, from a user's table."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import dropwhile, takewhile
from pathlib import Path

from raytx.loadgen.clients.arrival_columns import (
    COUNTS,
    TIMES,
    ArrivalColumns,
    NoSuchColumnError,
    choose_columns,
)
from raytx.loadgen.tables.file import TableError
from raytx.loadgen.tables.numbers import AmbiguousError, Numbers, is_number
from raytx.loadgen.tables.rows import Row
from raytx.loadgen.tables.table import (
    Table,
    TableFormat,
    counts_up,
    has_width,
    is_empty,
    open_tables,
    plain_name,
)
from raytx.loadgen.tables.times import Times, day_of, is_date, is_day

_HEADER_ROWS_MAX = 50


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
class _Layout:
    """A table, the line above its first value, its number of columns, and those that are read."""

    table: Table
    line: int
    width: int
    columns: ArrivalColumns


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


def _read(layout: _Layout, form: TableFormat) -> Recorded:
    table, line, columns = layout.table, layout.line, layout.columns
    time, count = columns.time, columns.count
    numbers = table.numbers(form)
    for at in (*time, count):
        numbers.learn(
            (row.cells[at] for row in table.head if row.line > line and 0 <= at < len(row.cells)),
            whole=at == count,
        )
    times = Times(numbers, form.date_order, form.time_unit or columns.unit)
    counts = array("q")
    for row in table.rows():
        if row.line > line and not is_empty(row):
            try:
                _check_width(row, layout.width, max(*time, count))
                times.add(_time(row, time))
                counts.append(_count(numbers, row.cells[count]) if count >= 0 else 1)
            except (ValueError, OverflowError) as error:
                raise TableError(f"row {row.line}: {error}") from None
    try:
        starts_ns = times.offsets_ns()
    except ValueError as error:
        where = f"column {columns.time_name!r}: " if columns.time_name else ""
        raise TableError(f"{where}{error}") from None
    notes = [f"--arrivals: {note}" for note in (*columns.notes, *times.notes)]
    return Recorded(starts_ns, counts, count < 0, notes)


def _check_width(row: Row, width: int, last: int) -> None:
    if row.problem:
        raise ValueError(row.problem)
    if len(row.cells) <= last or not has_width([*row.cells, *[""] * width], width):
        raise ValueError(f"it has {len(row.cells)} cells, the header has {width}")


def _time(row: Row, positions: Sequence[int]) -> str:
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
        raise ValueError(f"{text.strip()} arrivals: it must be a whole number, 0 or more")
    return int(number)


def _choose(tables: Sequence[Table], form: TableFormat) -> _Layout:
    """Choose the sheet, or the separator, with which the table has a column of times."""
    found: list[_Layout] = []
    unfit: list[tuple[bool, int, str]] = []
    for table in tables:
        try:
            found.append(_find(table, form))
        except NoSuchColumnError as error:
            # Split by another separator, `09:00:00,12` is one column with a fraction of a second
            unfit.append((error.width > 1, error.width, str(error)))
        except _UnfitError as error:
            unfit.append((False, len(table.head[0].cells), str(error)))
    if not found:
        # The likeliest separator gives a header, or else splits the first row into most cells
        raise TableError(max(unfit, key=lambda problem: problem[:2])[2])
    widest = max(layout.width for layout in found)
    best = [layout for layout in found if layout.width == widest]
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


def _find(table: Table, form: TableFormat) -> _Layout:
    header = _find_header(table.head)
    if header is None:
        first = table.head[0]
        if len(first.cells) > 1:
            raise TableError(
                "it has no header: put a line such as time,requests above "
                f"{','.join(first.cells)[:80]!r}, or remove that line if it is a title"
            )
        return _Layout(table, 0, 1, ArrivalColumns())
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
    return _Layout(table, header.line, len(names), choose_columns(table, names, body, form))


def _find_header(head: Sequence[Row]) -> Row | None:
    """Return the row of names above the first values; None where the first row has values."""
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
                return _most_telling(rows[begin : at + 1])
    raise _UnfitError("it has no column of times such as 12.5 or 2010-12-01 08:26:00")


def _below_titles(rows: Sequence[Row]) -> Sequence[Row]:
    """Skip titles with a date or a number, such as "Exported,2024-01-31", above known names."""
    titles = list(takewhile(_may_be_title, rows[:-1]))
    header = max(filter(_has_no_value, titles), key=_names, default=None)
    if header is None or not _names(header)[1]:
        return rows
    at = rows.index(header)
    shapes = [list(map(_is_value, row.cells)) for row in rows]
    valued = [above for above in range(at) if any(shapes[above])]
    # With values in the same columns as a row below, it may be an arrival
    if not valued or any(shapes[above] in shapes[at:] for above in valued):
        return rows
    return rows[valued[-1] + 1 :]


def _may_be_title(row: Row) -> bool:
    """Return whether a row begins with a label, or is a day alone."""
    first, *others = row.cells or [""]
    return not _is_value(first) or (is_day(first) and not "".join(others).strip())


def _names(row: Row) -> tuple[int, int]:
    """Return how many names a row has, and how many of them are known."""
    filled = [plain_name(cell) for cell in row.cells if cell.strip()]
    return len(filled), sum(name in COUNTS or name in TIMES for name in filled)


def _most_telling(rows: Sequence[Row]) -> Row:
    """Return the column names from the rows above the values, which may be titles or units, too."""
    best = max(rows, key=_names)
    lines = [str(row.line) for row in rows if _names(row) == _names(best)]
    if len(lines) > 1 and len(best.cells) > 1:
        raise TableError(f"lines {' and '.join(lines)} may both be the header: remove one of them")
    return best


def _has_no_value(row: Row) -> bool:
    return not row.problem and not any(map(_is_value, row.cells))


def _is_value(cell: str) -> bool:
    return is_number(cell) or is_date(cell)
