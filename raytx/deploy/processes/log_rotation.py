"""Rotates the log files that running processes append to."""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

LOG_BYTES_MAX = 10 * 1024 * 1024


def supervisor_log(data_dir: Path) -> Path:
    """Return the file with the output of the supervisor and its guardian."""
    return data_dir / "logs" / "keeper.log"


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
    private = partial(os.open, mode=0o600)
    with path.open("rb") as log, open(f"{path}.1", "wb", opener=private) as backup:
        log.seek(-LOG_BYTES_MAX, os.SEEK_END)
        backup.write(log.read(LOG_BYTES_MAX))
