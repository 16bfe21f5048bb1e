"""Explicit checkpoints (copies of the write-ahead log into the database) that report errors.

The checkpoint that SQLite makes after a commit ignores its own errors, and that can lose data:

1. While a reader is open, only a part of the log is copied, and it is not synced.
2. If the sync of the next checkpoint fails, the kernel marks the copied pages clean although they
   are not on the disk. Nothing writes those pages again.
3. The log, which holds the only durable copy of those pages, is overwritten.

Every raytx connection therefore disables automatic checkpoints (`Files.connect`), and the
database's owner runs checkpoints with this module. A failed checkpoint makes the process exit, like
any other disk error, and its successor copies the database and the log (`disk_failure.py`). The log
still has every page since the last complete checkpoint.

SQLite also runs a checkpoint when the last connection is closed. After an error, `Files.abandon`
therefore closes the connection without a checkpoint.
"""

import contextlib
import os
import sqlite3
from pathlib import Path
from typing import Final

from raytx.storage.sqlite.disk import Files
from raytx.telemetry.event_log import log_event

# While the disk is full, a checkpoint is due once the log has this many pages.
WAL_PAGES_FULL: Final = 200
# While readers prevent a complete checkpoint, the checkpoint is retried whenever the log has grown
# by 1/16 of its usual length.
_RETRIES: Final = 16
# When the write-ahead log reaches this multiple of its usual length, the owner waits for the
# readers and reports them.
_HELD: Final = 4
# How long the owner waits for readers.
READERS_MS_MAX: Final = 100
_BUSY_TIMEOUT: Final = "PRAGMA busy_timeout"
# The log's header and each frame's header hold the same salts, which change whenever the log
# restarts from its beginning. See https://sqlite.org/fileformat2.html#the_write_ahead_log.
_HEADER_BYTES = 32
_FRAME_BYTES = 24
_SALTS_BYTES = 8
_SALTS_OF_HEADER = 16
_SALTS_OF_FRAME = 8
# The bytes of the write-ahead log's index that readers lock.
_READ_LOCKS: Final = range(123, 128)


class WriteAheadLog:
    """A write-ahead log as seen by the database's writer, which must have run a query already.

    `pinned_bytes` is the log's length if readers have let it grow to several times its usual size,
    and otherwise 0.
    """

    def __init__(self, connection: sqlite3.Connection, path: Path, files: Files) -> None:
        self._connection = connection
        self._path = path
        (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
        self._stride = _FRAME_BYTES + page_bytes
        self._file = files.open(path.with_name(path.name + "-wal"))
        self._salts = b""
        self._copied = 0
        self.pinned_bytes = 0
        self.limit(files.wal_pages)

    def limit(self, pages: int) -> None:
        self._pages = self._due = pages
        self._held = _HELD * pages

    def is_due(self) -> bool:
        """Whether a checkpoint is due; the check costs two small reads.

        If the write-ahead log has restarted, the call also resets the limit.
        """
        salts = self._file.read(_SALTS_BYTES, _SALTS_OF_HEADER)
        # New salts mean that the log has restarted from its beginning.
        if salts != self._salts:
            self._salts = salts
            self.limit(self._pages)
        place = _HEADER_BYTES + (self._due - 1) * self._stride + _SALTS_OF_FRAME
        return bool(salts) and self._file.read(_SALTS_BYTES, place) == salts

    def checkpoint(self) -> None:
        """Copy the log into the database, except for pages that a reader still needs.

        If everything is copied, the next commit restarts the log from its beginning.

        Raises:
            sqlite3.Error: either the disk is full and nothing is lost, or the disk failed and the
            kernel
                may have marked unwritten pages as clean.
        """
        # Postpone the next checkpoint first, so that the delay applies even if this checkpoint
        # fails.
        self._due += max(self._pages // _RETRIES, 1)
        _, pages, copied = self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        if pages >= self._held:
            # Short-lived readers soon leave a gap in which the checkpoint can complete. A
            # long-lived reader, such as a backup, does not.
            comes_and_goes = copied != self._copied
            copied = self._wait_for_readers(pages, READERS_MS_MAX if comes_and_goes else 0)
        self._copied = copied
        self.pinned_bytes = (
            pages * self._stride if copied < pages and pages >= _HELD * self._pages else 0
        )
        self._due = pages + (self._pages if copied == pages else max(self._pages // _RETRIES, 1))

    def sync(self) -> None:
        self._file.sync_data()

    def close(self) -> None:
        self._file.close()

    def _wait_for_readers(self, pages: int, wait_ms: int) -> int:
        (before_ms,) = self._connection.execute(_BUSY_TIMEOUT).fetchone()
        self._connection.execute(f"{_BUSY_TIMEOUT} = {wait_ms}")
        try:
            busy, _, copied = self._connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchone()
        finally:
            self._connection.execute(f"{_BUSY_TIMEOUT} = {before_ms}")
        if busy:
            self._held = 2 * pages
            log_event(
                "checkpoint_held",
                level="WARNING",
                message=(
                    f"{self._path}: its write-ahead log has {pages * self._stride >> 20} MiB and "
                    f"is growing, because {_who(readers_of(self._path))} is reading an old "
                    "snapshot: stop that reader, unless it is a backup"
                ),
            )
        return int(copied)


def readers_of(path: Path) -> list[int]:
    """Pids of the processes on this machine that read a database's write-ahead log, if known."""
    with contextlib.suppress(OSError, ValueError):
        inode = str(path.with_name(path.name + "-shm").stat().st_ino)
        lines = Path("/proc/locks").read_text(encoding="ascii").splitlines()
        pids = {
            int(pid)
            for *_, pid, file, first, last in map(str.split, lines)
            if file.rpartition(":")[2] == inode
            and int(first) <= _READ_LOCKS[-1]
            and int(last) >= _READ_LOCKS[0]
        }
        return sorted(pids)
    return []


def _who(pids: list[int]) -> str:
    named = ["this process" if pid == os.getpid() else f"process {pid}" for pid in pids]
    return " and ".join(named) or "a process"
