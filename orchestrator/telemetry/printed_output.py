"""Copies what an actor prints to `logs/ROLE-PID.out`, because Ray's logs vanish with its head."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from raytx.orchestrator.telemetry.event_log import FILE_BYTES_MAX, drop_old_files

# Ray prints these in a worker to label the output for its own log monitor.
RAY_MARKERS = (":actor_name:", ":job_id:", ":task_name:")


def keep_printed_output(role: str, logs: Path) -> None:
    """Copy this process's `sys.stdout` and `sys.stderr` from now on."""
    with suppress(OSError):
        logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        drop_old_files(role, logs, "out")
    path = logs / f"{role}-{os.getpid()}.out"
    for stream in (sys.stdout, sys.stderr):
        # Change the streams in place, since the app's logging handlers already refer to them.
        with suppress(AttributeError):
            stream.write = partial(_write_twice, stream.write, path)  # type: ignore[method-assign]


def _write_twice(write: Callable[[str], int], path: Path, text: str) -> int:
    count = write(text)
    # A line from loguru has a record, and is already in the event log.
    if text and not hasattr(text, "record") and not text.startswith(RAY_MARKERS):
        # A full disk must not fail the handler. No lock is taken, as a handler can be interrupted.
        with suppress(OSError), open(path, "ab", 0, opener=partial(os.open, mode=0o600)) as file:
            file.write(text.encode(errors="backslashreplace"))
            if file.tell() > FILE_BYTES_MAX:
                path.replace(path.with_suffix(".1.out"))
    return count
