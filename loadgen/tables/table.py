"""Open a file as tables: the sheets of a workbook, or a text split by each separator.

The reader of a kind of table chooses the right one.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain, islice
from pathlib import Path
from typing import Final

from raytx.loadgen.tables.file import ENCODING_EXAMPLES, as_text, open_table_file
from raytx.loadgen.tables.numbers import Numbers
from raytx.loadgen.tables.rows import Row, split_rows
from raytx.loadgen.tables.times import DateOrder, TimeUnit

# Lines that determine the format of a table
HEAD_LINES: Final = 1_000
SEPARATORS: Final = {",": "comma", ";": "semicolon", "\t": "tab", "|": "pipe"}
_MISSING: Final = frozenset(
    {"", "na", "n/a", "#n/a", "nan", "none", "nil", "<na>", "nat"}
    | {"null", "\\n", "(null)", "[null]", "<null>"}
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TableFormat:
    """The format of a table, where the file leaves it open.

    Attributes:
        encoding: of a text without a byte-order mark; None: UTF-8.
        decimal: character before the decimals.
        date_order: of dates such as 03/04/05.
        time_unit: of numeric times.
        sheet: of a workbook that has several.
        columns: names in the file by standard name.
    """

    encoding: str | None = None
    decimal: str | None = None
    date_order: DateOrder | None = None
    time_unit: TimeUnit | None = None
    sheet: str | None = None
    columns: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Table:
    """One way to read a file.

    Attributes:
        name: sheet or separator, for messages.
        head: its first rows, without empty ones.
        rows: yields all rows from the first; only one table of a file can be read, and only once.
        separator: of its cells; None for a workbook.
    """

    name: str
    head: Sequence[Row]
    rows: Callable[[], Iterator[Row]]
    separator: str | None = None

    def numbers(self, form: TableFormat) -> Numbers:
        """Return a parser for the table's numbers."""
        return Numbers(form.decimal, point=self.separator in {",", None})


@contextmanager
def open_tables(path: Path, form: TableFormat) -> Iterator[Sequence[Table]]:
    """Yield the ways to read a file: the sheets of a workbook, or a text by each separator.

    Raises:
        TableError: it is not a table; and what is in `READ_ERRORS`.
    """
    with open_table_file(path) as (file, is_workbook):
        if is_workbook:
            # Imported only for workbooks, since most tables are text
            from raytx.loadgen.tables.workbook import read_sheets  # noqa: PLC0415

            yield [
                Table(f"sheet {name!r}", _filled(rows()), rows)
                for name, rows in read_sheets(file.read(), form.sheet)
            ]
        else:
            with as_text(file, form.encoding) as text:
                yield _texts(text)


def is_missing(cell: str) -> bool:
    """Return whether a cell is a missing value of R, SQL, pandas or spreadsheets."""
    return cell.strip().lower() in _MISSING


@lru_cache(256)
def plain_name(name: str) -> str:
    """Return a column's name without letter case, spaces and punctuation, which files vary."""
    return "".join(mark for mark in name.casefold() if mark.isalnum())


def check_text(cell: str) -> str:
    """Return a cell that is used.

    Raises:
        ValueError: it has bytes that are invalid in the file's encoding.
    """
    if not cell.isascii():
        try:
            cell.encode()
        except UnicodeEncodeError:
            shown = cell.encode(errors="surrogateescape").decode(errors="replace")
            raise ValueError(
                f"{shown[:40]!r} is not UTF-8: "
                f"name the file's --encoding, such as {ENCODING_EXAMPLES}"
            ) from None
    return cell


def is_empty(row: Row) -> bool:
    """Return whether a row is empty, such as those that spreadsheets write below a table."""
    return not row.problem and not any(cell.strip() for cell in row.cells)


def has_width(cells: Sequence[str], width: int) -> bool:
    """Return whether a row has as many cells as the header; more are allowed if they are empty."""
    return len(cells) >= width and not any(cell.strip() for cell in cells[width:])


def counts_up(rows: Sequence[Row]) -> bool:
    """Return whether the first column is an index that counts the rows from 0 or 1."""
    firsts = [row.cells[0].strip() for row in rows if row.cells]
    return any(
        firsts == [str(number) for number in range(begin, begin + len(firsts))] for begin in (0, 1)
    )


def _texts(text: io.TextIOWrapper) -> list[Table]:
    head = list(islice(text, HEAD_LINES))
    first, separators = 1, list(SEPARATORS)
    # Excel's way to name the separator
    directive = head[0].strip().strip('"') if head else ""
    if directive.lower().startswith("sep=") and len(directive) == len("sep=;"):
        head, first, separators = head[1:], 2, [directive[-1]]

    def table(separator: str) -> Table:
        return Table(
            f"separated by {SEPARATORS.get(separator, repr(separator))}",
            _filled(split_rows(head, separator, first)),
            lambda: split_rows(chain(head, text), separator, first),
            separator,
        )

    return [table(separator) for separator in separators]


def _filled(rows: Iterator[Row]) -> list[Row]:
    return [row for row in islice(rows, HEAD_LINES) if not is_empty(row)]
