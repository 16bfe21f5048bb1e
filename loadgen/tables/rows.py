"""Split text into rows; an unclosed quote affects only its own line."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final, NamedTuple

OPEN_QUOTE: Final = "a quote mark is opened in it and never closed"
# Lines such as `1","2` each close a quote and open one: each would be read to the file's end
_ROW_LINES_MAX = 1_000
_DIGIT, _LETTER = re.compile(r"\d"), re.compile(r"[^\W\d_]")


class Row(NamedTuple):
    """One row: the number of its first line in the file, and its cells or why it has none."""

    line: int
    cells: list[str]
    problem: str = ""


def split_rows(lines: Iterable[str], separator: str, first: int = 1) -> Iterator[Row]:
    """Yield the rows of a text.

    Args:
        lines: lines of the text, with their ends.
        separator: separator of the cells.
        first: number of the first line.
    """
    left, number = _Lines(lines), first
    for line in left:
        if '"' not in line:
            text = line.rstrip("\r\n")
            yield Row(number, text.split(separator) if text else [])
            number += 1
            continue
        taken, row = _quoted(line, left, separator, number)
        if row.problem:
            # The lines after an unclosed quote are rows of their own
            left.put_back(taken[1:])
            del taken[1:]
            row = _with_escaped_quotes(line, separator, number) or row
        yield row
        number += len(taken)


class _Lines:
    """Lines, some of which may be put back."""

    def __init__(self, lines: Iterable[str]) -> None:
        self._lines = iter(lines)
        self._back: list[str] = []

    def __iter__(self) -> _Lines:
        return self

    def __next__(self) -> str:
        return self._back.pop() if self._back else next(self._lines)

    def put_back(self, lines: list[str]) -> None:
        self._back += reversed(lines)


def _quoted(first: str, lines: _Lines, separator: str, number: int) -> tuple[list[str], Row]:
    """Return the row that begins with a line, and the lines that it consists of."""
    taken: list[str] = []

    def take() -> Iterator[str]:
        for line in chain((first,), islice(lines, _ROW_LINES_MAX - 1)):
            taken.append(line)
            yield line

    try:
        cells = next(csv.reader(take(), delimiter=separator, strict=True, skipinitialspace=True))
    except csv.Error as error:
        return taken, Row(number, [], OPEN_QUOTE if len(taken) > 1 else f"not CSV ({error})")
    if any(_is_row(line, cells, separator) for line in taken[1:]):
        return taken, Row(number, [], OPEN_QUOTE)
    return taken, Row(number, cells)


def _with_escaped_quotes(line: str, separator: str, number: int) -> Row | None:
    """Return the row of a line that has a backslash before quote marks within its cells.

    R's write.table, MySQL and Spark write them so.
    """
    _, row = _quoted(line.replace('\\"', '""'), _Lines(()), separator, number)
    return None if row.problem else row


def _is_row(line: str, cells: list[str], separator: str) -> bool:
    """Return whether a line within a quoted cell is a row that an unclosed quote took in.

    It is if it looks like the row around it.
    """
    alone = line.split(separator)
    return len(cells) > 1 and len(alone) >= len(cells) and _pattern(alone[0]) == _pattern(cells[0])


def _pattern(cell: str) -> str:
    return _LETTER.sub("a", _DIGIT.sub("0", cell.strip().strip('"')))
