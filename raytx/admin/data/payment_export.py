"""Reads a provider's export of its calls, as its dashboard writes it.

A status word that has no known meaning is an error. `payment_rows` combines the rows.
"""

import re
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raytx.admin.data.payment_rows import (
    USUAL_MEANINGS,
    Payment,
    PaymentRow,
    PaymentState,
    combined,
)
from raytx.admin.data.refund_signs import RefundSigns, is_type, sign_of_word
from raytx.errors import invalid_input
from raytx.limits import ECHO_CHARS_MAX, clipped
from raytx.tables.cells import AmbiguousError, Numbers
from raytx.tables.table import (
    READ_ERRORS,
    Table,
    TableError,
    TableFormat,
    TableRow,
    open_table,
    plain_name,
)


class Column(StrEnum):
    REFERENCE = "reference"
    STATUS = "status"
    AMOUNT = "amount"
    REFUNDED = "refunded"


USUAL_NAMES: Final[Mapping[Column, Sequence[str]]] = {
    Column.REFERENCE: ("Reference", "Reference (metadata)", "Merchant Reference"),
    Column.STATUS: ("Status", "Record Type"),
    Column.AMOUNT: ("Amount", "Gross", "Main Amount"),
    Column.REFUNDED: ("Amount Refunded", "Refunded Amount"),
}
# A description may have other text around the reference. Digits may precede it only if it has its
# step. That group also takes any text that touches the step's name; see `paid_steps`.
# An idempotency key ends with its kind. The step is only looked ahead at, because the 32 digits may
# be another system's id, which the real reference follows.
_REFERENCE: Final = re.compile(
    r"(?:(?<![0-9a-f])|(?=[0-9a-f]{32}-\w))(?P<identity>[0-9a-f]{32})(?![0-9a-f])"
    r"(?:(?=-(?![0-9a-f]{32}-)(?P<step>\w+(?:\.r?\d+)*)(?P<rollback>-rollback)?))?",
    re.IGNORECASE,
)
_NAMES_SHOWN: Final = 100


class ExportFile(NamedTuple):
    service: str
    path: Path


class ExportFormat(NamedTuple):
    """What the operator has said about the files. Each file uses the column names that it has."""

    table: TableFormat = TableFormat()
    columns: Sequence[tuple[Column, str]] = ()
    statuses: Sequence[tuple[str, PaymentState]] = ()


class FileSummary(NamedTuple):
    service: str
    path: str
    # The columns that were read, with their names in the file.
    columns: dict[Column, str]
    rows: int
    rows_without_reference: int


class PaymentExport(NamedTuple):
    files: list[FileSummary]
    payments: list[Payment]
    # By service, the latest time at which its oldest file may have been exported, in Unix ms.
    exported_ms: dict[str, int]


def read_export(files: Iterable[ExportFile], form: ExportFormat) -> PaymentExport:
    """Read all files, and combine the rows of each reference.

    Raises:
        DefiniteError: E_INVALID_INPUT, naming the file and the cause.
    """
    summaries = []
    by_reference = defaultdict[tuple[str, str], list[PaymentRow]](list)
    exported_ms: dict[str, int] = {}
    for file in files:
        at_ms = _exported_ms(file)
        exported_ms[file.service] = min(at_ms, exported_ms.get(file.service, at_ms))
        summary, entries = _read_file(file, form)
        summaries.append(summary)
        for reference, rows in entries.items():
            by_reference[file.service, reference] += rows
    used = {plain_name(name) for one in summaries for name in one.columns.values()}
    for _, name in form.columns:
        if plain_name(name) not in used:
            raise invalid_input(f"--column: no file has the column {name!r}")
    payments = [combined(found) for found in by_reference.values()]
    return PaymentExport(summaries, payments, exported_ms)


def _exported_ms(file: ExportFile) -> int:
    """A file that is about to be read is no newer than that, whatever its own time says."""
    try:
        written_ns = file.path.stat().st_mtime_ns
    except OSError as error:
        raise invalid_input(f"--payments: {file.path}: {error.strerror}") from None
    return min(written_ns, time.time_ns()) // 1_000_000


def _read_file(
    file: ExportFile, form: ExportFormat
) -> tuple[FileSummary, dict[str, list[PaymentRow]]]:
    try:
        with open_table(file.path, form.table, partial(_is_header, form)) as table:
            return _FileReader(file, form, table).read()
    except (TableError, *READ_ERRORS) as error:
        problem = getattr(error, "strerror", None) or error
        raise invalid_input(f"--payments: {file.path}: {problem}") from None


def _is_header(form: ExportFormat, cells: Sequence[str]) -> bool:
    given = (name for column, name in form.columns if column is Column.REFERENCE)
    names = set(map(plain_name, (*given, *USUAL_NAMES[Column.REFERENCE])))
    return not names.isdisjoint(map(plain_name, cells))


class _FileReader:
    def __init__(self, file: ExportFile, form: ExportFormat, table: Table) -> None:
        self._file = file
        self._table = table
        explained = {plain_name(word): state for word, state in form.statuses}
        self._states = {**USUAL_MEANINGS, **explained}
        self._positions = dict(_find_columns(table.header, form))
        self._require(Column.REFERENCE)
        # The meaning of an empty status also covers a file without that column.
        if "" not in self._states:
            self._require(Column.STATUS)
        self._signs = RefundSigns(table.header.cells, set(self._positions.values()))
        self._lists_movements = is_type(self._cell(table.header, Column.STATUS))

    def read(self) -> tuple[FileSummary, dict[str, list[PaymentRow]]]:
        entries = defaultdict[str, list[PaymentRow]](list)
        unknown: dict[str, int] = {}
        rows, repeated = self._distinct_rows()
        without_reference = 0
        for row in rows:
            found = self._reference_in(row)
            status = self._cell(row, Column.STATUS)
            if found is None:
                without_reference += 1
            elif plain_name(status) in self._states:
                entry = self._payment_row(row, found, status)
                entry = entry._replace(is_repeated=entry.cells in repeated)
                entries[entry.payment.reference].append(entry)
            else:
                unknown.setdefault(status, row.line)
        header = self._table.header.cells
        columns = {column: header[at].strip() for column, at in self._positions.items()}
        if unknown:
            raise _unknown_statuses(unknown)
        if rows and not entries:
            raise TableError(
                f"no row has a call.reference in the column {columns[Column.REFERENCE]!r}: name "
                "the column that has the unhashed reference with --column reference=NAME"
            )
        service, path = self._file
        return FileSummary(service, str(path), columns, len(rows), without_reference), entries

    def _require(self, column: Column) -> None:
        if column not in self._positions:
            names = [repr(_echo(name)) for name in self._table.header.cells if name.strip()]
            raise TableError(
                f"name the column that has the {column} with --column {column}=NAME; the columns "
                f"are {', '.join(names[:_NAMES_SHOWN]) or 'missing, as the file is empty'}"
            )

    def _distinct_rows(self) -> tuple[list[TableRow], set[tuple[str, ...]]]:
        """Return each row once, and the cells of those that a single export repeats.

        A file that was joined from overlapping exports repeats its header and some rows.
        """
        header = tuple(self._table.header.cells)
        distinct: dict[tuple[str, ...], TableRow] = {}
        since_header: set[tuple[str, ...]] = set()
        repeated = set()
        for row in self._table.rows:
            if row.problem:
                raise TableError(f"line {row.line}: {row.problem}")
            cells = tuple(row.cells)
            if cells == header:
                since_header.clear()
            elif cells in since_header:
                repeated.add(cells)
            else:
                since_header.add(cells)
                distinct.setdefault(cells, row)
        return list(distinct.values()), repeated

    def _reference_in(self, row: TableRow) -> re.Match[str] | None:
        found = list(_REFERENCE.finditer(self._cell(row, Column.REFERENCE)))
        whole = [one for one in found if one["step"]]
        if len({(one["identity"], one["step"]) for one in whole}) > 1:
            raise TableError(f"line {row.line} has several references: keep the right one")
        return next(iter(whole or found), None)

    def _payment_row(self, row: TableRow, reference: re.Match[str], status: str) -> PaymentRow:
        word = plain_name(status)
        meaning = self._states[word]
        signs = self._signs.in_row(row.cells)
        if meaning is not PaymentState.REFUNDED:
            signs |= sign_of_word(status)
        return PaymentRow(
            Payment(
                self._file.service,
                reference["identity"].lower(),
                # Banks write references in capitals, which the name of a step never has.
                (reference["step"] or "").lower(),
                meaning,
                self._cell(row, Column.AMOUNT),
                f"{self._file.path.name}, line {row.line}",
            ),
            word,
            amount=self._number(row, Column.AMOUNT),
            refunded=self._number(row, Column.REFUNDED),
            signs=signs,
            is_rollback=bool(reference["rollback"]),
            is_movement=self._lists_movements,
            has_type=self._signs.has_type(row.cells),
            header=tuple(self._table.header.cells),
            cells=tuple(row.cells),
        )

    def _cell(self, row: TableRow, column: Column) -> str:
        return row.cells[self._positions[column]].strip() if column in self._positions else ""

    def _number(self, row: TableRow, column: Column) -> Decimal | None:
        text = self._cell(row, column)
        return _read_number(self._table.numbers, text, row.line) if text else None


def _find_columns(header: TableRow, form: ExportFormat) -> Iterator[tuple[Column, int]]:
    cells = [plain_name(cell) for cell in header.cells]
    for column, usual in USUAL_NAMES.items():
        given = {plain_name(name) for wanted, name in form.columns if wanted is column}
        names = given.intersection(cells) or set(map(plain_name, usual))
        positions = [position for position, cell in enumerate(cells) if cell in names]
        if len(positions) > 1:
            shown = " and ".join(repr(header.cells[position]) for position in positions)
            raise TableError(
                f"the columns {shown} may each have the {column}: choose one with "
                f"--column {column}=NAME, or rename the others"
            )
        if positions:
            yield column, positions[0]


def _read_number(numbers: Numbers, text: str, line: int) -> Decimal:
    try:
        number = numbers.read(text)
    except AmbiguousError as error:
        raise TableError(f"line {line}: {error}") from None
    if number is None:
        raise TableError(f"line {line}: {_echo(text)!r} is not an amount, such as -12.50")
    return number


def _unknown_statuses(lines: Mapping[str, int]) -> TableError:
    words = [f"{_echo(word)!r} (line {line})" for word, line in lines.items()]
    return TableError(
        f"raytx does not know the status {', '.join(words[:_NAMES_SHOWN])}: say what each means "
        f"with --status WORD=MEANING, where MEANING is one of {', '.join(PaymentState)}"
    )


def _echo(text: str) -> str:
    return clipped(text.strip(), ECHO_CHARS_MAX)
