"""Limits the logs of a private Ray head, saves them if it has failed, and finds the cause."""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

import psutil

from raytx.telemetry.log_rotation import rotate_if_full

# The files that may explain a failure. An agent comes first, because its exit ends the raylet.
_LOGS = ("dashboard_agent.*", "runtime_env_agent.*", "raylet.*", "gcs_server.*")
# Python's exceptions, and the fatal errors and other errors of Ray's C++ servers.
_CAUSES = (
    r"^[\w.]+(?:Error|Exception): .+",
    r"^\[[^]]* C [^]]*\] (.+)",
    r"^\[[^]]* E [^]]*\] (.+)",
)
_CAUSE_CHARS_MAX = 300
# The limits for the logs of all workers and drivers that have exited.
OLD_FILES_MAX = 50
OLD_BYTES_MAX = 50 * 1024 * 1024
# The name of such a process's log ends with its pid, and perhaps with the number of a rotation.
_OF_PROCESS = re.compile(
    r"(?:worker|python-core|event_CORE_WORKER|event_EXPORT_TASK).*[-_](\d+)"
    r"(?:\.\d+)?\.(?:log|out|err)(?:\.\d+)?"
)


def keep_logs(temp_dir: Path, data_dir: Path) -> str:
    """Copy the logs to `logs/ray`, and return the cause and that folder for an error message."""
    logs = session_of(temp_dir) / "logs"
    folder = data_dir / "logs" / "ray"
    if logs.is_dir():
        with suppress(OSError):
            shutil.rmtree(folder, ignore_errors=True)
            folder.parent.mkdir(mode=0o700, exist_ok=True)
            shutil.copytree(logs, folder)
            return f"{_cause(folder)}; Ray's logs are in {folder}"
    return ""


def limit_logs(logs: Path) -> None:
    """Rotate full logs, and delete the oldest ones of exited processes, which Ray never does.

    Ray rotates output only if RAY_ROTATION_MAX_BYTES is set. raytx does not set it, because the
    output then passes through a pipe, and the last lines of a process that crashes are lost.
    """
    paths = [Path(folder, name) for folder, _, names in os.walk(logs) for name in names]
    if "RAY_ROTATION_MAX_BYTES" not in os.environ:
        backups = os.environ.get("RAY_ROTATION_BACKUP_COUNT", "")
        for path in paths:
            if path.suffix in (".log", ".out", ".err"):
                rotate_if_full(path, int(backups) if backups.isdecimal() else 1)
    with suppress(OSError):
        _drop_oldest(_of_exited_processes(paths))


def session_of(temp_dir: Path) -> Path:
    """Return the directory with a private head's sockets and logs, which may have been deleted.

    The link `session_latest` is unreliable, because each worker replaces it when it starts.
    """
    return next(temp_dir.glob("session_[0-9]*"), temp_dir / "session_latest")


def _of_exited_processes(paths: list[Path]) -> Iterator[Path]:
    is_alive = cache(psutil.pid_exists)
    for path in paths:
        if (match := _OF_PROCESS.fullmatch(path.name)) and not is_alive(int(match[1])):
            yield path


def _drop_oldest(paths: Iterator[Path]) -> None:
    files = [(path.stat(), path) for path in paths]
    files.sort(key=lambda file: file[0].st_mtime_ns, reverse=True)
    size = 0
    for number, (status, path) in enumerate(files):
        size += status.st_size
        if number >= OLD_FILES_MAX or size > OLD_BYTES_MAX:
            path.unlink()


def _cause(logs: Path) -> str:
    files = [path for pattern in _LOGS for path in sorted(logs.glob(pattern))]
    for pattern in _CAUSES:
        for path in files:
            if found := re.findall(pattern, path.read_text(errors="replace"), re.MULTILINE):
                return f" ({path.name}: {found[0][:_CAUSE_CHARS_MAX]})"
    return ""
