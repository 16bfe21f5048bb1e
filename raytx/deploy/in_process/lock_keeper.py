"""Keeps a database's locks when the program opens and closes the database's files.

SQLite uses POSIX locks, and a process loses those when it closes any descriptor of the file, for
example while it copies the data directory. Another program would then take itself for the
database's last user and delete the write-ahead log, which holds the latest commits. See
https://sqlite.org/howtocorrupt.html, section 2.2.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path

from raytx.storage.system import keep_read_lock

# The bytes that every user of a database keeps locked, as (start, length), by the file's suffix.
# See https://sqlite.org/walformat.html.
_IN_USE = {"": (0x4000_0002, 510), "-shm": (128, 1)}


class LockKeeper:
    """Duplicates those locks in a form that only its own descriptors can release.

    SQLite uses POSIX locks, and a process loses those when it closes any descriptor of the file,
    for example while it copies the data directory. Another program would then take itself for the
    database's last user and delete the write-ahead log, which holds the latest commits. See
    https://sqlite.org/howtocorrupt.html, section 2.2.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._locked: dict[tuple[Path, int], int] = {}

    def keep(self, database: Path) -> None:
        """Lock the files of a database that this process has just opened."""
        for suffix, (start, length) in _IN_USE.items():
            path = database.with_name(database.name + suffix)
            # A disk error makes the next owner replace the file, so the inode is part of the key.
            key = (path, path.stat().st_ino)
            with self._lock:
                if (
                    key not in self._locked
                    and (fd := keep_read_lock(path, start, length)) is not None
                ):
                    self._locked[key] = fd

    def release(self, directory: Path) -> None:
        """Release the locks in a data directory, whose databases must be closed by now."""
        with self._lock:
            for key in [key for key in self._locked if key[0].parents[1] == directory]:
                os.close(self._locked.pop(key))


LOCK_KEEPER = LockKeeper()
