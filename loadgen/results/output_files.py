"""The files that a load test writes: its result, its report, and its rows as CSV."""

import csv
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from raytx.errors import invalid_input
from raytx.loadgen.results.differences import as_text, differing_values
from raytx.loadgen.results.html_report import check_library, write_report
from raytx.loadgen.results.schema import LoadResult

# A spreadsheet runs a cell that begins with one of these as a formula.
_FORMULA_MARKS: Final = ("=", "+", "-", "@", "\t", "\r", "\n")
_HEAD_BYTES: Final = 4_096
# Byte order marks, the zeros of wide encodings, and white space.
_BEFORE_TEXT: Final = b"\xef\xbb\xbf\xff\xfe\x00 \t\r\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputFiles:
    """The paths of the options with these names."""

    save: Path | None = None
    report: Path | None = None
    orders_csv: Path | None = None
    seconds_csv: Path | None = None

    @property
    def by_option(self) -> dict[str, Path]:
        paths = {
            "--save": self.save,
            "--report": self.report,
            "--orders-csv": self.orders_csv,
            "--seconds-csv": self.seconds_csv,
        }
        return {option: path for option, path in paths.items() if path is not None}

    def check(self, data: Path, others: Mapping[str, Path | None]) -> None:
        """Refuse, before the load starts, a file that cannot or must not be written.

        A file may be inside the data directory, even if that directory does not exist yet. `others`
        has the run's other files, by option.
        """
        if self.report is not None:
            check_library()
        taken = {os.path.realpath(path): option for option, path in others.items() if path}
        for option, path in self.by_option.items():
            if path.parent != data or data.exists():
                _check_writable(option, path)
            other = taken.setdefault(os.path.realpath(path), option)
            if other != option:
                raise invalid_input(f"{option}: {path} is also the file of {other}: name another")
            if option == "--report":
                check_page(option, path)
            elif option != "--save" and _first_byte(path) == b"{":
                raise invalid_input(
                    f"{option}: {path} looks like a saved result: name another file"
                )

    def writers(self, saved: object, runs: Sequence[LoadResult]) -> list[Callable[[], None]]:
        """Return a function for each file, so that one failure does not cost the other files."""
        writers: list[tuple[Path | None, Callable[[Path], None]]] = [
            (self.save, partial(_save, saved)),
            (self.orders_csv, partial(_write_csv, "--orders-csv", LoadResult.order_rows, runs)),
            (self.seconds_csv, partial(_write_csv, "--seconds-csv", LoadResult.second_rows, runs)),
            (self.report, partial(write_report, runs)),
        ]
        return [partial(write, path) for path, write in writers if path is not None]


def check_page(option: str, path: Path) -> None:
    """A page may replace only a page, so that a slip in the arguments loses no result."""
    if path.suffix.lower() == ".json" or _first_byte(path) not in (b"", b"<"):
        raise invalid_input(
            f"{option}: {path} is not an HTML page, so it will not be replaced: name the page to "
            "write, such as report.html"
        )


def _first_byte(path: Path) -> bytes:
    if path.is_file():
        with suppress(OSError), path.open("rb") as file:
            return file.read(_HEAD_BYTES).lstrip(_BEFORE_TEXT)[:1]
    return b""


def _check_writable(option: str, path: Path) -> None:
    may_write = os.access(path if path.exists() else path.parent, os.W_OK)
    if path.is_dir() or not path.parent.is_dir() or not may_write:
        raise invalid_input(
            f"{option}: {path} cannot be written: name a file in a writable directory"
        )


def _save(saved: object, path: Path) -> None:
    with _writing("--save", path):
        path.write_text(json.dumps(saved) + "\n", encoding="utf-8")


def _write_csv(
    option: str,
    rows_of: Callable[[LoadResult], Sequence[Mapping[str, Any]]],
    runs: Sequence[LoadResult],
    path: Path,
) -> None:
    """The rows of a sweep also have a column for each setting in which its runs differ."""
    differing = differing_values(runs)
    tables = [rows_of(run) for run in runs]
    columns = dict.fromkeys(name for rows in tables for row in rows[:1] for name in row)
    with _writing(option, path), path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(_cells([*columns, *differing]))
        for index, rows in enumerate(tables):
            settings = _cells(values[index] for values in differing.values())
            writer.writerows([*_cells(map(row.get, columns)), *settings] for row in rows)


def _cells(values: Iterable[object]) -> list[object]:
    texts = (as_text(value) if isinstance(value, list) else value for value in values)
    return [
        f"'{value}" if isinstance(value, str) and _is_formula(value) else value for value in texts
    ]


def _is_formula(text: str) -> bool:
    return text.lstrip(" ").startswith(_FORMULA_MARKS)


@contextmanager
def _writing(option: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise invalid_input(f"{option}: {path} cannot be written: {error.strerror}") from None
