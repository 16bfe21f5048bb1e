"""Rotates the log files that running processes append to."""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

LOG_BYTES_MAX = 10 * 1024 * 1024
_open_private = partial(os.open, mode=0o600)


def supervisor_log(data_dir: Path) -> Path:
    """Return the file with the output of the supervisor and its guardian."""
    return data_dir / "logs" / "keeper.log"


def append_bounded(path: Path, content: bytes, bytes_max: int) -> None:
    """Append to a private file, and rename a full NAME.SUFFIX to NAME.1.SUFFIX."""
    # A full disk must not fail the caller. No lock is taken, as a handler can be interrupted.
    with suppress(OSError), open(path, "ab", 0, opener=_open_private) as file:
        file.write(content)
        if file.tell() > bytes_max:
            path.replace(path.with_suffix(f".1{path.suffix}"))


def rotate_if_full(path: Path, backups: int = 1) -> None:
    """Keep the end of a full log as NAME.1, and empty the file, which its writers have open."""
    # A full disk or a vanished file must not end the supervisor.
    with suppress(OSError):
        if path.stat().st_size <= LOG_BYTES_MAX:
            return
        try:
            if backups:
                _back_up(path, backups)
        finally:
            os.truncate(path, 0)


def _back_up(path: Path, backups: int) -> None:
    for number in range(backups, 1, -1):
        with suppress(FileNotFoundError):
            Path(f"{path}.{number - 1}").replace(f"{path}.{number}")
    with path.open("rb") as log, open(f"{path}.1", "wb", opener=_open_private) as backup:
        log.seek(-LOG_BYTES_MAX, os.SEEK_END)
        backup.write(log.read(LOG_BYTES_MAX))
