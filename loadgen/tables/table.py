"""Open a CSV file or a workbook, which may be compressed, as a header and the rows below it."""

from __future__ import annotations

import csv
import io
import lzma
import zipfile
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from raytx.loadgen.tables.cells import DecimalMark, Numbers, TimeUnit
from raytx.orchestrator.values.text_files import compression_of, decompressed, encoding_of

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


@contextmanager
def open_table(path: Path, form: TableFormat, names: Collection[str]) -> Iterator[Table]:
    """Open the table whose header has the most of the column `names`, given as `plain_name`s.

    Raises:
        TableError: The file is not a table. Any of `READ_ERRORS` may also be raised.
    """
    with path.open("rb") as packed, _unzipped(decompressed(packed)) as file:
        head = file.peek(_MAGIC_BYTES)
        compression = compression_of(head)
        if compression == "zip" or head.startswith(_XLS):
            yield _sheet_table(_whole(file), form, names)
        elif compression:
            raise TableError(f"it is compressed with {compression}: unpack it")
        else:
            with _as_text(file, form.encoding or encoding_of(head)) as text:
                yield _csv_table(_lines_of(text), form, names)


def plain_name(name: str) -> str:
    """Normalize a column name by removing case, spaces and punctuation."""
    return "".join(filter(str.isalnum, name.casefold()))


def _rank(header: TableRow, names: Collection[str]) -> tuple[int, int]:
    """Rank a possible header by its known names, and then by its width."""
    filled = [plain_name(cell) for cell in header.cells if cell.strip()]
    return len({name for name in filled if name in names}), len(filled)


def _below(header: TableRow, rows: Iterable[TableRow]) -> Iterator[TableRow]:
    width = len(header.cells)
    for row in rows:
        line, cells, problem = row
        if not problem and not any(map(str.strip, cells)):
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


def _csv_table(lines: Iterator[str], form: TableFormat, names: Collection[str]) -> Table:
    head = list(islice(lines, HEAD_LINES)) or [""]
    headers = (
        (next(_csv_rows([line], separator, number)), separator)
        for number, line in enumerate(head, 1)
        for separator in _SEPARATORS
    )
    header, separator = max(headers, key=lambda found: _rank(found[0], names))
    rows = _csv_rows(chain(head[header.line :], lines), separator, header.line + 1)
    numbers = Numbers(form.decimal, point_is_usual=separator == ",")
    return Table(header, _below(header, rows), numbers)


def _csv_rows(lines: Iterable[str], separator: str, first: int) -> Iterator[TableRow]:
    """Yield the rows of a text, numbering its lines from `first`."""
    reader = csv.reader(lines, delimiter=separator, strict=True, skipinitialspace=True)
    while True:
        line = first + reader.line_num
        try:
            row = TableRow(line, next(reader))
        except StopIteration:
            return
        except csv.Error as error:
            row = TableRow(line, (), f"not CSV ({error}): check its quotation marks")
        # Skipping this row would lose the rows that a stray quotation mark has made part of it.
        if first + reader.line_num > line + 1 and _contains_rows(row, separator):
            raise TableError(f"line {line} has a quotation mark that is never closed")
        yield row


def _contains_rows(row: TableRow, separator: str) -> bool:
    separators = len(row.cells) - 1
    return bool(row.problem) or any(cell.count(separator) >= separators for cell in row.cells)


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


def _sheet_table(data: io.BytesIO, form: TableFormat, names: Collection[str]) -> Table:
    sheets = _sheets(data, form.sheet)
    headers = {
        name: max(
            islice(_sheet_rows(sheet), HEAD_LINES),
            key=partial(_rank, names=names),
            default=TableRow(1, ()),
        )
        for name, sheet in sheets.items()
        if sheet.height
    }
    known = {name: _rank(header, names)[0] for name, header in headers.items()}
    best = [name for name in known if known[name] == max(known.values())]
    if not best:
        raise TableError("it is empty")
    if len(best) > 1:
        raise TableError(f"it has the sheets {', '.join(map(repr, best))}: choose one with --sheet")
    header = headers[best[0]]
    rows = (row for row in _sheet_rows(sheets[best[0]]) if row.line > header.line)
    return Table(header, _below(header, rows), Numbers(form.decimal, point_is_usual=True))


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
    for number, cells in enumerate(sheet.iter_rows(), sheet.start[0] + 1):
        yield TableRow(number, [_text(cell) for cell in cells])


def _text(cell: Any) -> str:
    if isinstance(cell, float):
        if cell.is_integer():
            return str(int(cell))
        # Add a fourth decimal, so that 1.234 cannot be misread as 1234 if the table's numbers that
        # were saved as text have a decimal comma.
        return repr(cell) if "e" in repr(cell) else f"{cell!r}0"
    if isinstance(cell, datetime):
        # Round to milliseconds, because spreadsheets store times as fractions of days and are
        # therefore off by some microseconds.
        off = timedelta(microseconds=(cell.microsecond + 500) % 1_000 - 500)
        return str(cell - off)
    return str(cell)
