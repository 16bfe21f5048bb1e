"""The lines that an actor writes for its ordinary work, in `logs/traffic.ROLE-PID.jsonl`.

They have the form of the event log's lines, but files of their own, so that a busy hour does not
displace the tracebacks that `raytx show` looks for. They also bypass loguru, which would cost a
tenth of an order's CPU time.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from raytx.definitions.settings import LogLevel
from raytx.telemetry.event_log import FILE_BYTES_MAX, TRAFFIC_PREFIX, drop_old_files, empty_event
from raytx.telemetry.log_rotation import append_bounded, rotate_if_full

_STDERR: Final = 2
# How much an actor writes to its stderr before it checks the size of that file again.
_UNCHECKED_BYTES_MAX: Final = 1024 * 1024
_ENCODER: Final = msgspec.json.Encoder()


class TrafficLog:
    """Writes lines at the level INFO. Any thread may use it, and it keeps no file open.

    With `is_on_ray`, the lines also go to stderr as text, which is where Ray's dashboard reads.
    """

    def __init__(self, role: str, logs: Path, *, is_on_ray: bool) -> None:
        name = TRAFFIC_PREFIX + role
        with suppress(OSError):
            logs.mkdir(mode=0o700, parents=True, exist_ok=True)
            drop_old_files(name, logs, "jsonl")
        self._role = role
        self._path = logs / f"{name}-{os.getpid()}.jsonl"
        self._is_on_ray = is_on_ray
        self._unchecked_bytes = 0

    def write(self, event: str, lines: Sequence[Mapping[str, Any]]) -> None:
        """Write one line of an event for each set of fields. The caller has redacted them."""
        empty = empty_event(self._role, "INFO", event)
        encoded = _ENCODER.encode_lines([{**empty, **line} for line in lines])
        append_bounded(self._path, encoded, FILE_BYTES_MAX)
        if self._is_on_ray:
            head = f"{empty['time']} INFO    {self._role} {event}"
            self._show("".join([f"{head} {_words(line)}\n" for line in lines]))

    def _show(self, text: str) -> None:
        with suppress(OSError):
            # `sys.stderr` would treat the text as the app's, and copy it to a further file.
            self._unchecked_bytes += os.write(_STDERR, text.encode(errors="backslashreplace"))
            if self._unchecked_bytes > _UNCHECKED_BYTES_MAX:
                self._unchecked_bytes = 0
                # On a user's own cluster, nothing else limits this file.
                rotate_if_full(Path(f"/proc/self/fd/{_STDERR}").readlink())


def open_traffic_log(
    role: str, logs: Path, level: LogLevel, *, is_on_ray: bool = False
) -> TrafficLog | None:
    """Return an actor's log, or None if the level leaves its lines out."""
    if level in (LogLevel.DEBUG, LogLevel.INFO):
        return TrafficLog(role, logs, is_on_ray=is_on_ray)
    return None


def _words(line: Mapping[str, Any]) -> str:
    return " ".join([f"{name}={value}" for name, value in line.items() if value != ""])
