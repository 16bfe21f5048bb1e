"""Open a file as tables: the sheets of a workbook, or a text split by each possible separator.

The file may be compressed. The code that reads a trace or arrivals then chooses the most suitable
table.
"""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import importlib
import io
import lzma
import re
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import lru_cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raytx.loadgen.tables.numbers import Numbers
from raytx.loadgen.tables.times import DateOrder, TimeUnit

if TYPE_CHECKING:
    from python_calamine import CalamineSheet

OPEN_QUOTE: Final = "it has a quotation mark that is never closed"
# The maximum number of lines in one row. A line such as `1","2` closes one quote and opens another,
# so without this limit every such row would be read to the end of the file.
_ROW_LINES_MAX = 1_000
LINE_CHARS_MAX: Final = 1024 * 1024
# A workbook is read as a whole, and so is a zip archive that comes through a pipe.
WORKBOOK_BYTES_MAX: Final = 128 * 1024 * 1024
UNPACKED_WORKBOOK_BYTES_MAX: Final = 1024 * 1024 * 1024
# How often a file may have been compressed.
_LAYERS_MAX = 4
# The lines from which a table's format is detected end once they have this many characters.
_HEAD_CHARS_MAX = 2 * LINE_CHARS_MAX
_DIGIT = re.compile(r"\d")
_LETTER = re.compile(r"[^\W\d_]")


class TableRow(NamedTuple):
    """A row's first line number, and either its cells or the reason why parsing failed."""

    line: int
    cells: list[str]
    problem: str = ""


def split_rows(lines: Iterable[str], separator: str, first: int = 1) -> Iterator[TableRow]:
    """Yield the rows of a text, numbering its lines from `first`.

    An unclosed quote spoils only the line that contains it.
    """
    left = _Lines(lines)
    number = first
    for line in left:
        if '"' not in line:
            text = line.rstrip("\r\n")
            yield TableRow(number, text.split(separator) if text else [])
            number += 1
            continue
        taken, row = _quoted(line, left, separator, number)
        if row.problem:
            # The lines after an unclosed quote are rows of their own.
            left.put_back(taken[1:])
            del taken[1:]
            row = _with_escaped_quotes(line, separator, number) or row
        yield row
        number += len(taken)


class _Lines:
    def __init__(self, lines: Iterable[str]) -> None:
        self._lines = iter(lines)
        self._back: list[str] = []

    def __iter__(self) -> _Lines:
        return self

    def __next__(self) -> str:
        return self._back.pop() if self._back else next(self._lines)

    def put_back(self, lines: list[str]) -> None:
        self._back += reversed(lines)


def _quoted(first: str, lines: _Lines, separator: str, number: int) -> tuple[list[str], TableRow]:
    """Parse the row that starts with the line `first`; return the lines used and the row."""
    taken: list[str] = []

    def take() -> Iterator[str]:
        for line in _limited(chain((first,), lines), _ROW_LINES_MAX, LINE_CHARS_MAX):
            taken.append(line)
            yield line

    try:
        cells = next(csv.reader(take(), delimiter=separator, strict=True, skipinitialspace=True))
    except csv.Error as error:
        return taken, TableRow(
            number, cells=[], problem=OPEN_QUOTE if len(taken) > 1 else f"not CSV ({error})"
        )
    if any(_is_row(line, cells, separator) for line in taken[1:]):
        return taken, TableRow(number, cells=[], problem=OPEN_QUOTE)
    return taken, TableRow(number, cells)


def _limited(lines: Iterable[str], lines_max: int, chars_max: int) -> Iterator[str]:
    """Yield the first lines, up to and including the one that reaches a limit."""
    chars = 0
    for line in islice(lines, lines_max):
        yield line
        chars += len(line)
        if chars >= chars_max:
            return


def _with_escaped_quotes(line: str, separator: str, number: int) -> TableRow | None:
    """Parse a line in which quotation marks inside cells are escaped with backslashes.

    This is how R's write.table, MySQL and Spark escape them.
    """
    _, row = _quoted(line.replace('\\"', '""'), _Lines(()), separator, number)
    return None if row.problem else row


def _is_row(line: str, cells: list[str], separator: str) -> bool:
    """Return whether a line inside a quoted cell looks like a row of its own.

    Such a line suggests that the quote was never closed.
    """
    alone = line.split(separator)
    return len(cells) > 1 and len(alone) >= len(cells) and _pattern(alone[0]) == _pattern(cells[0])


def _pattern(cell: str) -> str:
    return _LETTER.sub("a", _DIGIT.sub("0", cell.strip().strip('"')))


ENCODING_EXAMPLES: Final = "cp1252 (Windows, western Europe) or utf-8"
READ_ERRORS: Final = (
    OSError,
    EOFError,
    zlib.error,
    lzma.LZMAError,
    zipfile.BadZipFile,
    UnicodeError,
)

_XZ = b"\xfd7zXZ\x00"
_ZIP = b"PK\x03\x04"
_OLE = b"\xd0\xcf\x11\xe0"
# Check UTF-32 first, because its byte-order mark starts with the UTF-16 mark.
_MARKS: Final = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-8-sig": (codecs.BOM_UTF8,),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}
_HEAD = 200


class TableError(Exception):
    """A file cannot be read as a table, or is ambiguous; the text says what to do."""


@contextmanager
def open_table_file(path: Path) -> Iterator[tuple[io.BufferedReader, bool]]:
    """Yield the file's decompressed bytes, and whether the file is a workbook.

    The compression is detected from the first bytes rather than from the file's name. The path may
    be a pipe.

    Raises:
        TableError: The file is an archive of several files, or cannot be opened here.
        OSError: The file cannot be read. Other `READ_ERRORS` are possible too.
    """
    with ExitStack() as opened:
        file: io.BufferedReader = opened.enter_context(path.open("rb"))
        for _ in range(_LAYERS_MAX + 1):
            head = file.peek(len(_XZ))
            if head.startswith(_ZIP) and not file.seekable():
                file = opened.enter_context(io.BufferedReader(io.BytesIO(_whole(file))))
            unpack = next(
                (unpack for magic, unpack in _PACKED.items() if head.startswith(magic)), None
            )
            inner = _only_member(file, opened) if head.startswith(_ZIP) else unpack and unpack(file)
            if inner is None:
                break
            file = opened.enter_context(io.BufferedReader(opened.enter_context(inner)))
        else:
            raise TableError(f"it was compressed more than {_LAYERS_MAX} times: unpack it")
        yield file, head.startswith((_ZIP, _OLE))


def _whole(file: io.BufferedReader) -> bytes:
    data = file.read(WORKBOOK_BYTES_MAX + 1)
    if len(data) > WORKBOOK_BYTES_MAX:
        raise TableError(
            f"a workbook, or an archive in a pipe, may have at most {WORKBOOK_BYTES_MAX >> 20} "
            "MiB: give the table as a CSV file"
        )
    return data


def as_text(file: io.BufferedReader, encoding: str | None) -> io.TextIOWrapper:
    """Decode a file as text.

    A byte-order mark takes precedence over `encoding`. Without either, the file is read as UTF-8 or
    UTF-16.

    Invalid bytes become lone surrogates, since only the cells that are used have to be valid.
    """
    head = file.peek(_HEAD)[:_HEAD]
    marked = next((name for name, marks in _MARKS.items() if head.startswith(marks)), None)
    name = marked or encoding or _unmarked(head)
    try:
        wide = codecs.lookup(name).name.startswith(("utf-16", "utf-32"))
        return io.TextIOWrapper(
            file, encoding=name, errors="replace" if wide else "surrogateescape", newline=""
        )
    except LookupError:
        raise TableError(
            f"--encoding: there is no encoding {name!r}: name one such as {ENCODING_EXAMPLES}"
        ) from None


def _unmarked(head: bytes) -> str:
    half = len(head) // 4
    if half and head[1::2].count(0) > half:
        return "utf-16-le"
    return "utf-16-be" if half and head[::2].count(0) > half else "utf-8"


def _zstandard(file: io.BufferedReader) -> Any:
    try:
        return importlib.import_module("compression.zstd").ZstdFile(file)
    except ImportError:
        raise TableError(
            "it is compressed with zstd, which needs Python 3.14: decompress it first (zstd -d)"
        ) from None


_PACKED: Final[Mapping[bytes, Callable[[io.BufferedReader], Any]]] = {
    b"\x1f\x8b": lambda file: gzip.GzipFile(fileobj=file, mode="rb"),
    b"BZh": bz2.BZ2File,
    _XZ: lzma.LZMAFile,
    b"\x28\xb5\x2f\xfd": _zstandard,
}


def _only_member(file: io.BufferedReader, opened: ExitStack) -> Any:
    """Return the one file that a zip archive holds; None if the archive is a workbook."""
    archive = opened.enter_context(zipfile.ZipFile(file))
    names = [
        name
        for name in archive.namelist()
        if not name.endswith("/") and not name.startswith("__MACOSX/")
    ]
    if "[Content_Types].xml" in names or "mimetype" in names:
        if sum(member.file_size for member in archive.infolist()) > UNPACKED_WORKBOOK_BYTES_MAX:
            raise TableError(
                f"it is a workbook of more than {UNPACKED_WORKBOOK_BYTES_MAX >> 20} MiB when "
                "unpacked: give the table as a CSV file"
            )
        file.seek(0)
        return None
    if len(names) != 1:
        raise TableError(
            f"it is an archive of {len(names)} files: extract the file that you want to use"
        )
    try:
        return archive.open(names[0])
    except (RuntimeError, NotImplementedError) as error:
        raise TableError(f"{names[0]} cannot be extracted from the archive: {error}") from None


# The format of a table is detected from this many leading lines.
HEAD_LINES: Final = 1_000
SEPARATORS: Final = {",": "comma", ";": "semicolon", "\t": "tab", "|": "pipe"}
_MISSING: Final = frozenset(
    {"", "na", "n/a", "#n/a", "nan", "none", "nil", "<na>", "nat"}
    | {"null", "\\n", "(null)", "[null]", "<null>"}
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TableFormat:
    """Format options that cannot always be detected. `columns` is keyed by standard name."""

    encoding: str | None = None
    decimal: str | None = None
    date_order: DateOrder | None = None
    time_unit: TimeUnit | None = None
    sheet: str | None = None
    columns: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Table:
    """A table found in a file: a workbook's sheet, or text split at a given `separator`.

    `head` has the first non-empty rows. `rows` consumes the file, so call it only once, and on only
    one of the file's tables.
    """

    name: str
    head: Sequence[TableRow]
    rows: Callable[[], Iterator[TableRow]]
    separator: str | None = None

    def numbers(self, form: TableFormat) -> Numbers:
        return Numbers(form.decimal, point=self.separator in {",", None})


@contextmanager
def open_tables(path: Path, form: TableFormat) -> Iterator[Sequence[Table]]:
    """Yield the ways to read a file: the sheets of a workbook, or a text by each separator.

    Raises:
        TableError: The file is not a table. Any of `READ_ERRORS` may also be raised.
    """
    with open_table_file(path) as (file, is_workbook):
        if is_workbook:
            yield _sheets(_whole(file), form.sheet)
        else:
            with as_text(file, form.encoding) as text:
                yield _texts(_lines_of(text))


def is_missing(cell: str) -> bool:
    """Return whether a cell is a missing-value marker of R, SQL, pandas or a spreadsheet."""
    return cell.strip().lower() in _MISSING


@lru_cache(256)
def plain_name(name: str) -> str:
    """Normalize a column name by removing case, spaces and punctuation."""
    return "".join(mark for mark in name.casefold() if mark.isalnum())


def check_text(cell: str) -> str:
    """Return a cell; raise ValueError if it has bytes that are invalid in the file's encoding."""
    if not cell.isascii():
        try:
            cell.encode()
        except UnicodeEncodeError:
            shown = cell.encode(errors="surrogateescape").decode(errors="replace")
            raise ValueError(
                f"{shown[:40]!r} is not UTF-8: give the file's encoding with --encoding, such as "
                f"{ENCODING_EXAMPLES}"
            ) from None
    return cell


def is_empty(row: TableRow) -> bool:
    return not row.problem and not any(cell.strip() for cell in row.cells)


def has_width(cells: Sequence[str], width: int) -> bool:
    """Return whether a row has as many cells as the header, ignoring extra empty cells."""
    return len(cells) >= width and not any(cell.strip() for cell in cells[width:])


def counts_up(rows: Sequence[TableRow]) -> bool:
    """Return whether the first column is an index that counts the rows from 0 or 1."""
    firsts = [row.cells[0].strip() for row in rows if row.cells]
    return any(
        firsts == [str(number) for number in range(begin, begin + len(firsts))] for begin in (0, 1)
    )


def _lines_of(text: io.TextIOWrapper) -> Iterator[str]:
    for number, line in enumerate(iter(partial(text.readline, LINE_CHARS_MAX + 1), ""), 1):
        if len(line) > LINE_CHARS_MAX:
            raise TableError(
                f"line {number} has more than {LINE_CHARS_MAX} characters: put each row on a "
                "line of its own"
            )
        yield line


def _texts(text: Iterator[str]) -> list[Table]:
    head = list(_limited(text, HEAD_LINES, _HEAD_CHARS_MAX))
    first = 1
    separators = list(SEPARATORS)
    # Excel files may name their separator in a directive on the first line.
    directive = head[0].strip().strip('"') if head else ""
    if directive.lower().startswith("sep=") and len(directive) == len("sep=;"):
        head = head[1:]
        first = 2
        separators = [directive[-1]]

    def table(separator: str) -> Table:
        return Table(
            f"separated by {SEPARATORS.get(separator, repr(separator))}",
            _filled(split_rows(head, separator, first)),
            lambda: split_rows(chain(head, text), separator, first),
            separator,
        )

    return [table(separator) for separator in separators]


def _filled(rows: Iterator[TableRow]) -> list[TableRow]:
    return [row for row in islice(rows, HEAD_LINES) if not is_empty(row)]


def _sheets(data: bytes, wanted: str | None) -> list[Table]:
    """Return all sheets of a workbook (xlsx, xlsb, xls, ods), or only the requested sheet."""
    # Imported only for workbooks, since most tables are text.
    from python_calamine import CalamineError, CalamineWorkbook, SheetTypeEnum  # noqa: PLC0415

    try:
        book = CalamineWorkbook.from_filelike(io.BytesIO(data))
        names = [
            sheet.name for sheet in book.sheets_metadata if sheet.typ is SheetTypeEnum.WorkSheet
        ]
        if wanted is not None and wanted not in names:
            raise TableError(
                f"--sheet: there is no sheet {wanted!r}; the sheets are "
                f"{', '.join(map(repr, names))}"
            )
        sheets = {
            name: book.get_sheet_by_name(name, load_merged_cells=False)
            for name in names
            if wanted in {None, name}
        }
    except CalamineError as error:
        raise TableError(f"it is a workbook that cannot be read: {error}") from None
    return [
        Table(f"sheet {name!r}", _filled(_rows(sheet)), partial(_rows, sheet))
        for name, sheet in sheets.items()
    ]


def _rows(sheet: CalamineSheet) -> Iterator[TableRow]:
    begin = 0 if sheet.start is None else sheet.start[0]
    for number, cells in enumerate(sheet.iter_rows(), begin + 1):
        yield TableRow(number, [_text(cell) for cell in cells])


def _text(cell: Any) -> str:
    if isinstance(cell, float):
        if cell.is_integer():
            return str(int(cell))
        # Add a fourth decimal, so that 1.234 cannot be misread as 1234. Other cells in the column
        # may be numbers saved as text, which could make the decimal mark ambiguous.
        return repr(cell) if "e" in repr(cell) else f"{cell!r}0"
    if isinstance(cell, datetime):
        # Round to milliseconds, because spreadsheets store times as fractions of days and are
        # therefore off by some microseconds.
        off = timedelta(microseconds=(cell.microsecond + 500) % 1_000 - 500)
        return str(cell - off)
    return str(cell)
