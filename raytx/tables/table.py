"""Open a CSV file or a workbook, which may be compressed, as a header and the rows below it."""

from __future__ import annotations

import csv
import io
import lzma
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, dropwhile, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from raytx.tables.cells import DecimalMark, Numbers, NumericCell, TimeUnit
from raytx.values.text_files import compression_of, decompressed, encoding_of

LINE_CHARS_MAX: Final = 1024 * 1024
# A workbook is read as a whole, and so is a zip archive.
WORKBOOK_BYTES_MAX: Final = 128 * 1024 * 1024
UNPACKED_WORKBOOK_BYTES_MAX: Final = 1024 * 1024 * 1024
# The header must be among this many lines, below any titles.
HEAD_LINES: Final = 50
ENCODING_EXAMPLES: Final = "cp1252 (Windows, western Europe) or utf-8"
READ_ERRORS: Final = (
    OSError,
    EOFError,
    zlib.error,
    lzma.LZMAError,
    zipfile.BadZipFile,
    UnicodeError,
)
_SEPARATORS = ",;\t|"
_XLS = b"\xd0\xcf\x11\xe0"
_MAGIC_BYTES = 8


class TableError(Exception):
    """A file cannot be read as a table, or is ambiguous; the text says what to do."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TableFormat:
    """What the user has said about a table. `columns` is keyed by standard name."""

    encoding: str | None = None
    decimal: DecimalMark | None = None
    date_format: str | None = None
    time_unit: TimeUnit | None = None
    sheet: str | None = None
    columns: Mapping[str, str] = field(default_factory=dict)


class TableRow(NamedTuple):
    """A row's first line number, and either its cells or the reason why it has none."""

    line: int
    cells: Sequence[str]
    problem: str = ""


class Table(NamedTuple):
    """A header, the rows below it that are not empty, and the reader of their numbers."""

    header: TableRow
    rows: Iterator[TableRow]
    numbers: Numbers


# Tells from a row's cells whether it has the columns that a reader needs.
IsHeader = Callable[[Sequence[str]], bool]


@contextmanager
def open_table(path: Path, form: TableFormat, is_header: IsHeader) -> Iterator[Table]:
    """Open the table below the first header. Without one, the first row that has cells is used.

    Raises:
        TableError: The file is not a table. Any of `READ_ERRORS` may also be raised.
    """
    with path.open("rb") as packed, _unzipped(decompressed(packed)) as file:
        head = file.peek(_MAGIC_BYTES)
        compression = compression_of(head)
        if compression == "zip" or head.startswith(_XLS):
            yield _sheet_table(_whole(file), form, is_header)
        elif compression:
            raise TableError(f"it is compressed with {compression}: unpack it")
        else:
            with _as_text(file, form.encoding or encoding_of(head)) as text:
                yield _csv_table(_lines_of(text), form, is_header)


def plain_name(name: str) -> str:
    """Normalize a column name by removing case, spaces and punctuation."""
    return "".join(filter(str.isalnum, name.casefold()))


def _is_empty(row: TableRow) -> bool:
    return not row.problem and not any(map(str.strip, row.cells))


def _head(rows: Iterable[TableRow]) -> list[TableRow]:
    return list(islice((row for row in rows if not _is_empty(row)), HEAD_LINES))


def _below(header: TableRow, rows: Iterable[TableRow]) -> Iterator[TableRow]:
    width = len(header.cells)
    for row in dropwhile(lambda row: row.line <= header.line, rows):
        line, cells, problem = row
        if _is_empty(row):
            continue
        if problem or len(cells) == width:
            yield row
        elif len(cells) > width and not any(map(str.strip, cells[width:])):
            yield TableRow(line, cells[:width])
        else:
            yield TableRow(line, (), f"{len(cells)} cells, but the header has {width}")


def _as_text(file: io.BufferedReader, encoding: str) -> io.TextIOWrapper:
    try:
        # Only the cells that are used have to be valid in this encoding.
        return io.TextIOWrapper(file, encoding, errors="replace")
    except LookupError:
        raise TableError(
            f"--encoding: there is no encoding {encoding!r}: name one such as {ENCODING_EXAMPLES}"
        ) from None


def _lines_of(text: io.TextIOWrapper) -> Iterator[str]:
    for number, line in enumerate(iter(partial(text.readline, LINE_CHARS_MAX + 1), ""), 1):
        if len(line) > LINE_CHARS_MAX:
            raise TableError(
                f"line {number} has more than {LINE_CHARS_MAX} characters: put each row on a "
                "line of its own"
            )
        yield line


def _csv_table(lines: Iterator[str], form: TableFormat, is_header: IsHeader) -> Table:
    head = list(islice(lines, HEAD_LINES))
    readings = [(row, mark) for mark in _SEPARATORS for row in _head(_csv_rows(head, mark))]
    # A line has only one cell unless it is split at the file's separator.
    readings.sort(key=lambda found: (found[0].line, -len(found[0].cells)))
    headers = (found for found in readings if is_header(found[0].cells))
    header, separator = next(chain(headers, readings), (TableRow(1, ()), ","))
    rows = _csv_rows(chain(head, lines), separator, is_whole=True)
    numbers = Numbers(form.decimal, point_is_usual=separator == ",")
    return Table(header, _below(header, rows), numbers)


def _csv_rows(
    lines: Iterable[str], separator: str, *, is_whole: bool = False
) -> Iterator[TableRow]:
    reader = csv.reader(lines, delimiter=separator, strict=True, skipinitialspace=True)
    while True:
        line = reader.line_num + 1
        try:
            yield TableRow(line, next(reader))
        except StopIteration:
            return
        except csv.Error as error:
            # Skipping this row would lose the lines that its quotation mark has made part of it.
            if is_whole and reader.line_num > line:
                raise TableError(
                    f"line {line} has a quotation mark that is never closed: {error} in line "
                    f"{reader.line_num}"
                ) from None
            yield TableRow(line, (), f"not CSV ({error}): check its quotation marks")


def _whole(file: io.BufferedReader) -> io.BytesIO:
    data = file.read(WORKBOOK_BYTES_MAX + 1)
    if len(data) > WORKBOOK_BYTES_MAX:
        raise TableError(
            f"a workbook or a zip archive may have at most {WORKBOOK_BYTES_MAX >> 20} MiB: give "
            "the table as a CSV file"
        )
    return io.BytesIO(data)


def _unzipped(file: io.BufferedReader) -> io.BufferedReader:
    """Return the only file of a zip archive. A workbook is a zip archive too, of several files."""
    if compression_of(file.peek(_MAGIC_BYTES)) != "zip":
        return file
    data = _whole(file)
    archive = zipfile.ZipFile(data)
    names = [name for name in archive.namelist() if name[-1:] != "/" and "__MACOSX/" not in name]
    try:
        inner: Any = archive.open(names[0]) if len(names) == 1 else io.BytesIO(data.getvalue())
    except RuntimeError as error:
        raise TableError(f"{names[0]} cannot be extracted from the archive: {error}") from None
    return io.BufferedReader(inner)


def _sheet_table(data: io.BytesIO, form: TableFormat, is_header: IsHeader) -> Table:
    sheets = {name: sheet for name, sheet in _sheets(data, form.sheet).items() if sheet.height}
    heads = {name: _head(_sheet_rows(sheet)) for name, sheet in sheets.items()}
    headers = {name: [row for row in head if is_header(row.cells)] for name, head in heads.items()}
    found = {name: rows[0] for name, rows in headers.items() if rows}
    found = found or {name: head[0] for name, head in heads.items() if head}
    if not found:
        raise TableError("it is empty")
    if len(found) > 1:
        names = ", ".join(map(repr, found))
        raise TableError(f"it has the sheets {names}: choose one with --sheet")
    ((name, header),) = found.items()
    rows = _below(header, _sheet_rows(sheets[name]))
    return Table(header, rows, Numbers(form.decimal, point_is_usual=True))


def _sheets(data: io.BytesIO, wanted: str | None) -> dict[str, Any]:
    """Return all sheets of a workbook (xlsx, xlsb, xls, ods), or only the requested sheet."""
    # raytx-slim lacks this package, and most tables are text.
    from python_calamine import CalamineError, CalamineWorkbook, SheetTypeEnum  # noqa: PLC0415

    members = zipfile.ZipFile(data).infolist() if zipfile.is_zipfile(data) else []
    if sum(member.file_size for member in members) > UNPACKED_WORKBOOK_BYTES_MAX:
        raise TableError(
            f"it has more than {UNPACKED_WORKBOOK_BYTES_MAX >> 20} MiB when unpacked: give the "
            "table as a CSV file"
        )
    data.seek(0)
    try:
        book = CalamineWorkbook.from_filelike(data)
        names = [one.name for one in book.sheets_metadata if one.typ is SheetTypeEnum.WorkSheet]
        if wanted is not None and wanted not in names:
            raise TableError(
                f"--sheet: there is no sheet {wanted!r}; the sheets are "
                f"{', '.join(map(repr, names))}"
            )
        return {
            name: book.get_sheet_by_name(name, load_merged_cells=False)
            for name in names
            if wanted in {None, name}
        }
    except CalamineError as error:
        raise TableError(
            f"it is neither a readable workbook nor an archive of one file: {error}"
        ) from None


def _sheet_rows(sheet: Any) -> Iterator[TableRow]:
    for number, cells in enumerate(sheet.iter_rows(), 1):
        yield TableRow(number, [_text(cell) for cell in cells])


def _text(cell: Any) -> str:
    if isinstance(cell, float):
        return NumericCell(int(cell) if cell.is_integer() else cell)
    if isinstance(cell, datetime):
        # Round to milliseconds, because spreadsheets store times as fractions of days and are
        # therefore off by some microseconds.
        off = timedelta(microseconds=(cell.microsecond + 500) % 1_000 - 500)
        return str(cell - off)
    return str(cell)
