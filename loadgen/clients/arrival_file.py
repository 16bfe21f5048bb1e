"""Read recorded arrival times, and the number of arrivals at each time, from a user's table."""

from __future__ import annotations

import re
import shlex
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, pairwise
from pathlib import Path
from typing import Final, NamedTuple

from raytx.tables.cells import Numbers, TimeUnit, date_reader, elapsed_reader
from raytx.tables.table import Table, TableError, TableFormat, open_table, plain_name
from raytx.values.time_forms import ISO_DATE, read_iso

TIME: Final = "time"
COUNT: Final = "count"
# The names of a column that counts the arrivals until the next row.
_COUNTS = frozenset({"count", "counts", "requests", "arrivals", "orders", "transactions"}).union(
    {"events", "calls", "hits", "invocations", "visits"}
)
# The names of a column of times that also give their unit.
_UNITS = {
    "second": TimeUnit.SECONDS,
    "seconds": TimeUnit.SECONDS,
    **{
        name + unit: unit
        for name in ("time", "timestamp", "ts")
        for unit in (TimeUnit.MILLISECONDS, TimeUnit.MICROSECONDS, TimeUnit.NANOSECONDS)
    },
}
_TIMES = frozenset({"time", "times", "timestamp", "ts", "t", "at", "date", "datetime", *_UNITS})
_NUMERIC = re.compile(r" *\d[\d.,\s]*([eE]\+?\d+)? *")


class Recorded(NamedTuple):
    """A file's rows: each row's offset from the first row, and its number of arrivals.

    With `single`, each row is one arrival at exactly its time. `notes` are assumptions that the
    user may want to correct.
    """

    starts_ns: array[int]
    counts: array[int]
    single: bool
    notes: Sequence[str] = ()


def read_recorded(path: Path, form: TableFormat) -> Recorded:
    """Read the arrivals of a table; `form.columns` may name `time` and `count`.

    Raises:
        TableError: The message names the row or the ambiguity. Any of `READ_ERRORS` may also be
            raised.
    """
    with open_table(path, form, partial(_is_header, form)) as table:
        return _read(_with_header(table, form), form)


def _is_header(form: TableFormat, cells: Sequence[str]) -> bool:
    names = [name for name in map(plain_name, cells) if name]
    if chosen := [form.columns[role] for role in (TIME, COUNT) if role in form.columns]:
        return all(plain_name(name) in names for name in chosen)
    # A row of data has a time, and may also have a value such as `t` or `AT`.
    if any(name[0].isdigit() for name in names):
        return False
    return not _TIMES.isdisjoint(names) or (len(names) > 1 and not _COUNTS.isdisjoint(names))


def _with_header(table: Table, form: TableFormat) -> Table:
    """Give a name to a single column that begins with a time instead of a name."""
    header = table.header
    has_digit = any(map(str.isdigit, "".join(header.cells)))
    if len(header.cells) != 1 or _is_header(form, header.cells) or not has_digit:
        return table
    return Table(header._replace(cells=[TIME]), chain([header], table.rows), table.numbers)


def _read(table: Table, form: TableFormat) -> Recorded:
    starts_ns = array("q")
    counts = array("q")
    first = next(table.rows, None)
    if first is None:
        return Recorded(starts_ns, counts, single=True)
    names = [name.strip() for name in table.header.cells]
    count_at = _count_column(names, form)
    time_at = _time_columns(names, count_at, form)
    if TIME not in form.columns and len(time_at) == 1:
        _refuse_coarser_time(names, first.cells, time_at[0])
    read_time = None
    for line, cells, problem in chain([first], table.rows):
        if problem:
            raise TableError(f"row {line}: {problem}")
        parts = [cells[at].strip() for at in time_at]
        time = " ".join(parts) if len(parts) > 1 else parts[0]
        try:
            read_time = read_time or _time_reader(names[time_at[0]], time, table.numbers, form)
            starts_ns.append(read_time(time))
            counts.append(1 if count_at is None else _count(table.numbers, cells[count_at]))
        except ValueError as error:
            raise TableError(f"row {line}: {error}") from None
        except OverflowError:
            raise TableError(f"row {line}: its time or count is out of range") from None
        if len(starts_ns) > 1 and starts_ns[-1] < starts_ns[-2]:
            raise TableError(f"row {line}: it is earlier than the previous time: sort the rows")
    found = Recorded(_from_first(starts_ns), counts, single=count_at is None)
    others = [(names[at], cell) for at, cell in enumerate(first.cells) if at not in time_at]
    return found._replace(notes=[f"--arrivals: {note}" for note in _notes(found, others)])


def _from_first(times_ns: array[int]) -> array[int]:
    first_ns = times_ns[0]
    if times_ns[-1] - first_ns >= 1 << 63:
        raise TableError("its times span centuries")
    return array("q", (at_ns - first_ns for at_ns in times_ns))


def _count_column(names: Sequence[str], form: TableFormat) -> int | None:
    if COUNT in form.columns:
        return _chosen(names, COUNT, form)
    found = [at for at, name in enumerate(names) if plain_name(name) in _COUNTS]
    if len(found) > 1:
        choices = " or ".join(repr(names[at]) for at in found)
        raise TableError(
            f"its count column is ambiguous: choose {choices} with --column count=NAME"
        )
    return found[0] if found else None


def _time_columns(names: Sequence[str], count_at: int | None, form: TableFormat) -> list[int]:
    """Return the position of the time, or the positions of the date and the time of day."""
    if TIME in form.columns:
        return [_chosen(names, TIME, form)]
    plain = [plain_name(name) for name in names]
    others = [at for at, name in enumerate(plain) if name and at != count_at]
    found = [at for at in others if plain[at] in _TIMES] or others
    if sorted(plain[at] for at in found) == ["date", "time"]:
        return [plain.index("date"), plain.index("time")]
    if len(found) != 1:
        raise TableError(
            "name its time column with --column time=NAME, or add a header such as time,count if "
            f"it has none; {_columns(names)}"
        )
    return found


def _refuse_coarser_time(names: Sequence[str], cells: Sequence[str], time_at: int) -> None:
    """Refuse a column of days beside one with times of day, because it would lose the bursts."""
    row = dict(zip(names, map(str.strip, cells), strict=False))
    finer = [name for name, cell in row.items() if ":" in cell and read_iso(cell)]
    if finer and ISO_DATE.fullmatch(row.get(names[time_at], "")):
        options = f"{_option(TIME, finer[0])} or {_option(TIME, names[time_at])}"
        raise TableError(f"its time column is ambiguous: pass {options}")


def _chosen(names: Sequence[str], role: str, form: TableFormat) -> int:
    wanted = form.columns[role]
    found = [at for at, name in enumerate(names) if plain_name(name) == plain_name(wanted)]
    if len(found) != 1:
        problem = "several columns have this name" if found else "there is no such column"
        raise TableError(f"--column {role}={wanted}: {problem}; {_columns(names)}")
    return found[0]


def _columns(names: Sequence[str]) -> str:
    return f"the columns are {', '.join(map(repr, names))[:400]}"


def _time_reader(
    name: str, first: str, numbers: Numbers, form: TableFormat
) -> Callable[[str], int]:
    """Return the reader for a column of times, which are all dates or all numbers."""
    unit = form.time_unit or _UNITS.get(plain_name(name))
    is_date = read_iso(first) is not None and not (unit and first.isdigit())
    if form.date_format or is_date or numbers.read(first) is None:
        return date_reader(form.date_format)
    # Unlike dates, numbers could be anything, such as the numbers of the rows.
    if TIME not in form.columns and plain_name(name) not in _TIMES:
        raise ValueError(f"if the numbers in {name!r} are times, pass {_option(TIME, name)}")
    return elapsed_reader(numbers, unit, first)


def _count(numbers: Numbers, text: str) -> int:
    number = numbers.read(text)
    if number is None or number < 0 or number != number.to_integral_value():
        raise ValueError(
            f"{text[:40]!r} is not a number of arrivals: write a whole number, 0 or more, or "
            "rename the column if it does not count them"
        )
    return int(number)


def _notes(found: Recorded, others: Sequence[tuple[str, str]]) -> Iterator[str]:
    """Yield warnings about the `others`, which are the name and first cell of each other column."""
    numeric = [name for name, cell in others if name and _NUMERIC.fullmatch(cell)]
    if found.single and numeric:
        yield (
            "each row is read as one arrival, not as the number in "
            f"{' or '.join(map(repr, numeric))}: if that is a count, pass "
            f"{_option(COUNT, numeric[0])}"
        )
    if not found.single and any(one == other for one, other in pairwise(found.starts_ns)):
        yield (
            "rows with the same time arrive at once: if other columns hold part of the time, join "
            "them into one"
        )


def _option(role: str, name: str) -> str:
    return f"--column {role}={shlex.quote(name)}"
