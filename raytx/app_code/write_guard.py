"""Refuses writes into a deployed copy of the app's code, which a later deploy removes.

File modes would not stop root, and would keep others from deleting the data directory. An audit
hook stops everybody, but cannot see subprocesses or compiled code.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qs, unquote, urlsplit

from raytx.lending.audit_events import listen_to

BYTECODE: Final = "__pycache__"
_WRITES: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
# The events that change a folder's entries, with the positions of each path and of its `dir_fd`.
_OF_ENTRIES: Final = {
    "os.mkdir": {0: 2},
    "os.remove": {0: 1},
    "os.rmdir": {0: 1},
    "os.rename": {0: 2, 1: 3},
    "os.link": {1: 3},
    "os.symlink": {1: 2},
}
_REFUSAL: Final = (
    "raytx runs a read-only copy of the app's code, because a file beside that code would be lost "
    "with a later deploy. Use an absolute path outside the code"
)
_FOR_SQLITE: Final = ", or open the database as a URI with mode=ro"

_guarded: list[Path] = []
_is_own: ContextVar[bool] = ContextVar("is_own", default=False)


class CodeWriteError(PermissionError):
    """The app has tried to write into a copy of its code."""


def guard(copy: Path) -> None:
    """Make every later write of this process into a folder raise `PermissionError`."""
    if not _guarded:
        listen_to((*_OF_ENTRIES, "open", "os.truncate", "sqlite3.connect"), _check)
    if copy.resolve() not in _guarded:
        _guarded.append(copy.resolve())


@contextmanager
def own_writes() -> Iterator[None]:
    """Let raytx repair or remove a copy that this process has imported."""
    token = _is_own.set(True)
    try:
        yield
    finally:
        _is_own.reset(token)


def _check(event: str, arguments: tuple[Any, ...]) -> None:
    if (event == "open" and not arguments[2] & _WRITES) or _is_own.get():
        return
    paths = []
    # The call itself reports an invalid path. A descriptor was checked when it was opened.
    with suppress(OSError, TypeError, ValueError):
        paths = list(_written_paths(event, arguments))
    for path in paths:
        for copy in _guarded:
            if path.is_relative_to(copy) and BYTECODE not in path.relative_to(copy).parts:
                text = _REFUSAL + _FOR_SQLITE if event == "sqlite3.connect" else _REFUSAL
                raise CodeWriteError(errno.EACCES, text, str(path))


def _written_paths(event: str, arguments: tuple[Any, ...]) -> Iterator[Path]:
    """Resolve links, because those in a copy lead to the project's own files, which stay."""
    if event == "sqlite3.connect":
        if file := _writable_database(os.fsdecode(arguments[0])):
            yield Path(os.path.realpath(file))
    elif event in _OF_ENTRIES:
        for path_at, folder_at in _OF_ENTRIES[event].items():
            entry = _entry(os.fsdecode(arguments[path_at]), arguments[folder_at])
            if not _fails_anyway(event, entry):
                yield entry
    else:
        yield Path(os.path.realpath(os.fsdecode(arguments[0])))


def _entry(name: str, dir_fd: int) -> Path:
    path = Path(name) if dir_fd < 0 else Path(f"/proc/self/fd/{dir_fd}", name)
    return Path(os.path.realpath(path.parent), path.name)


def _fails_anyway(event: str, entry: Path) -> bool:
    """Leave the usual error to code that ensures that a folder exists, or that a file is gone."""
    if os.path.lexists(entry):
        return event == "os.mkdir"
    return event in ("os.remove", "os.rmdir")


def _writable_database(name: str) -> str:
    """Return the file that a SQLite connection could write, or ""."""
    if name.startswith("file:"):
        uri = urlsplit(name)
        options = parse_qs(uri.query)
        if options.get("mode") in (["ro"], ["memory"]) or options.get("immutable") == ["1"]:
            return ""
        name = unquote(uri.path)
    return "" if name == ":memory:" else name
