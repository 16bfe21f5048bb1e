"""Reads an option file as MySQL's client library does. PyMySQL reads only a part of it."""

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

_LINE: Final = re.compile(
    r"""(?:loose[-_])?([\w-]+)\s*(?:=\s*((?:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|[^#])*))?"""
)
_ESCAPES: Final = {"b": "\b", "t": "\t", "n": "\n", "r": "\r", "s": " "}
_DEPTH_MAX: Final = 10


def options_in(file: Path, groups: Collection[str], depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the names and values in these groups. As in the drivers, a missing file has none."""
    try:
        lines = file.expanduser().read_text(errors="replace").splitlines()
    except OSError:
        return
    group = ""
    for line in map(str.strip, lines):
        if (found := re.fullmatch(r"!include(dir)?\s+(.+)", line)) and depth < _DEPTH_MAX:
            for other in sorted(Path(found[2]).glob("*.cnf")) if found[1] else [Path(found[2])]:
                yield from options_in(other, groups, depth + 1)
        elif line.startswith("["):
            group = line[1:].partition("]")[0].strip().lower()
        elif group in groups and (found := _LINE.match(line)):
            yield found[1].lower().replace("-", "_"), _value_of(found[2])


def _value_of(text: str | None) -> str:
    if text is None:
        return "1"
    unquoted = re.sub(r"""^(["'])(.*)\1$""", r"\2", text.strip())
    return re.sub(r"""\\([btnrs"'\\])""", lambda found: _ESCAPES.get(found[1], found[1]), unquoted)
