"""Starts child processes that report their progress and their result as JSON lines.

The children report on a separate pipe, because an app may print to standard output while it is
imported.
"""

import os
import select
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, BinaryIO

import msgspec

from raytx.app_code.import_path import CODE_PATH, code_path, import_path, join_paths
from raytx.errors import DefiniteError, IndefiniteError, RaytxError
from raytx.patience import stretched

Child = subprocess.Popen[bytes]
# How long `ask_importer` waits.
IMPORT_S_MAX = 30.0


class _Report(msgspec.Struct, omit_defaults=True):
    progress: str | None = None
    result: str | None = None
    error: str = ""
    message: str = ""
    is_definite: bool = True


class Reporter:
    """The child's end of the reporting pipe. If there is no pipe, reports are discarded."""

    def __init__(self, pipe: int | None) -> None:
        self._pipe = pipe

    def progress(self, text: str) -> None:
        self._send(_Report(progress=text))

    def answer(self, text: str) -> None:
        """Send the result of one task, and stay ready for the next."""
        self._send(_Report(result=text))

    def result(self, text: str = "") -> None:
        """Send the last report."""
        self._send(_Report(result=text))
        if self._pipe is not None:
            os.close(self._pipe)
        self._pipe = None

    def error(self, error: RaytxError) -> None:
        is_definite = isinstance(error, DefiniteError)
        self._send(_Report(error=error.code, message=error.message, is_definite=is_definite))

    def _send(self, report: _Report) -> None:
        if self._pipe is not None:
            # The parent may have stopped reading.
            with suppress(OSError):
                os.write(self._pipe, msgspec.json.encode(report) + b"\n")


def read_result(pipe: BinaryIO, progress: Callable[[str], None] = lambda _: None) -> str | None:
    """Return a child's result, or raise the child's error.

    Returns None if the child exits without reporting either.
    """
    for line in pipe:
        report = msgspec.json.decode(line, type=_Report)
        if report.error:
            kind = DefiniteError if report.is_definite else IndefiniteError
            raise kind(report.error, report.message)
        if report.progress is None:
            return report.result
        progress(report.progress)
    return None


def start_child(
    command: Sequence[str],
    environment: Mapping[str, str],
    *,
    stdin: int = subprocess.DEVNULL,
    **options: Any,
) -> tuple[Child, BinaryIO]:
    """Start a command, passing it the write end of a pipe as its last argument.

    Returns the process and the read end of the pipe.
    """
    reading, writing = os.pipe()
    try:
        child = subprocess.Popen(  # noqa: S603 - this interpreter, this package
            [*command, str(writing)], env=environment, pass_fds=(writing,), stdin=stdin, **options
        )
    except BaseException:
        os.close(reading)
        raise
    finally:
        os.close(writing)
    return child, os.fdopen(reading, "rb")


def start_importer(
    module: str,
    arguments: Sequence[str],
    entries: Sequence[str],
    deployed: Sequence[str] = (),
    *,
    output: int = 2,
    stdin: int = subprocess.DEVNULL,
) -> tuple[Child, BinaryIO]:
    """Run a module in a process that imports from `deployed` first, then from `entries`."""
    first = [*deployed, *(entry for entry in entries if os.pathsep in entry)]
    paths = {CODE_PATH: join_paths(first), "PYTHONPATH": python_path(entries, code_path())}
    command = [sys.executable, "-P", "-m", module, *arguments]
    return start_child(command, os.environ | paths, stdin=stdin, stdout=output, stderr=output)


def ask_importer(module: str, arguments: Sequence[str]) -> str | None:
    """Run a module that imports an app, and return its result, or None if it fails or hangs."""
    child, answer = start_importer(
        module, arguments, import_path(), code_path(), output=subprocess.DEVNULL
    )
    with child, answer, suppress(RaytxError):
        try:
            poller = select.poll()
            poller.register(answer, select.POLLIN)
            if poller.poll(stretched(IMPORT_S_MAX) * 1_000):
                return read_result(answer)
        finally:
            child.kill()
    return None


def python_path(entries: Sequence[str], without: Sequence[str] = ()) -> str:
    """Return a PYTHONPATH with these entries before the inherited ones.

    PYTHONPATH cannot express a path that contains its separator, so such entries are left out.
    """
    inherited = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    kept = [entry for entry in inherited if entry not in without]
    return os.pathsep.join(
        dict.fromkeys(entry for entry in [*entries, *kept] if entry and os.pathsep not in entry)
    )
