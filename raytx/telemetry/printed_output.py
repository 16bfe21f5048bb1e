"""Copies what an actor prints to `logs/ROLE-PID.out`, because Ray's logs vanish with its head.

Under `raytx up --foreground`, its stderr also goes to that command. The app's own warnings and
tracebacks are written there, for example by the `logging` module.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from raytx.lending import patches
from raytx.telemetry.event_log import FILE_BYTES_MAX, drop_old_files, relay_printed
from raytx.telemetry.log_rotation import append_bounded

# Ray prints these in a worker to label the output for its own log monitor.
RAY_MARKERS = (":actor_name:", ":job_id:", ":task_name:")
_UNFINISHED_CHARS_MAX = 8_192


def keep_printed_output(role: str, logs: Path) -> None:
    """Copy this process's `sys.stdout` and `sys.stderr` from now on."""
    with suppress(OSError):
        logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        drop_old_files(role, logs, "out")
    path = logs / f"{role}-{os.getpid()}.out"
    for name, relay in (("stdout", None), ("stderr", _WholeLines())):
        # Change the streams in place, since the app's logging handlers already refer to them.
        with suppress(AttributeError):
            write = partial(_write_copies, getattr(sys, name).write, path, relay)
            patches.install(f"sys:{name}.write", write)


class _WholeLines:
    """Relays text once it ends a line, because `print` writes each of its words separately."""

    def __init__(self) -> None:
        self._text = ""

    def write(self, text: str) -> None:
        self._text += text
        if text.endswith("\n") or len(self._text) > _UNFINISHED_CHARS_MAX:
            whole = self._text.rstrip()
            self._text = ""
            if whole:
                relay_printed(whole)


def _write_copies(
    write: Callable[[str], int], path: Path, relay: _WholeLines | None, text: str
) -> int:
    count = write(text)
    # A line from loguru has a record, and is already in the event log.
    if text and not hasattr(text, "record") and not text.startswith(RAY_MARKERS):
        if relay is not None:
            relay.write(text)
        append_bounded(path, text.encode(errors="backslashreplace"), FILE_BYTES_MAX)
    return count
