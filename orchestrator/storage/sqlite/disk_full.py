"""Space reserved on the disk beside a database, for finishing transactions when the disk is full.

When the disk is full, the space is released and nothing new begins. It is reserved again, and new
transactions are admitted, as soon as there is room for all of it.

SQLite reports a full disk only for ENOSPC. A quota that is used up and a file that has reached its
size limit look like a write that the disk refused; `name_cause` makes a write of its own to find
out which it was.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import sqlite3
from typing import TYPE_CHECKING, Final

from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.telemetry.event_log import log_event

if TYPE_CHECKING:
    from pathlib import Path

    from raytx.orchestrator.storage.sqlite.disk import Files

# The write-ahead log (16 MiB) copied into a database that grows by all of it, and some reserve.
RESERVED_BYTES: Final = 24 << 20
REFILL_EVERY_MS: Final = 1_000
_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_TRIED_BYTES: Final = 1 << 18


class ReservedSpace:
    """The reserved space of one database, for its one owner.

    Args:
        files: the disk.
        path: of the database.
        size: bytes to reserve; 0 = none, and new work may always begin.

    Attributes:
        held: whether the space is reserved; new work may begin only while it is.
    """

    def __init__(self, files: Files, path: Path, size: int) -> None:
        self._files, self._size = files, size
        self._path = path.with_name(path.name + ".ballast")
        self._due_ms = 0
        self.held = self._reserve()

    def release(self, error: BaseException) -> bool:
        """Release the space because of this error; returns False where it was released before."""
        if not self.held or not self._size:
            return False
        self.held = False
        self._due_ms = 0
        self._files.remove(self._path)
        log_event(
            "disk_full",
            level="ERROR",
            code=ErrorCode.DISK_FULL,
            message=f"{self._path}: released; nothing new begins until there is room ({error})",
        )
        return True

    def is_due(self, now_ms: int) -> bool:
        """Whether to try to reserve it again: once a second, but not right after its release.

        Args:
            now_ms: any clock, ms.
        """
        if self.held or self._due_ms - REFILL_EVERY_MS <= now_ms < self._due_ms:
            return False
        first, self._due_ms = not self._due_ms, now_ms + REFILL_EVERY_MS
        return not first

    def refill(self) -> bool:
        """Try to reserve the space again; returns whether that succeeded."""
        self.held = self._reserve()
        if self.held:
            log_event(
                "room_again", message=f"{self._path}: reserved again, new transactions are admitted"
            )
        return self.held

    def _reserve(self) -> bool:
        """Allocate the file, also where it exists: a copied data directory may lack its blocks."""
        if not self._size:
            return True
        file = self._files.open(self._path, create=not self._files.identity(self._path))
        try:
            file.allocate(self._size)
        except OSError as error:
            if error.errno not in _NO_ROOM:
                raise
        else:
            return True
        finally:
            file.close()
        self._files.remove(self._path)
        return False


def is_full(error: BaseException) -> bool:
    """Whether the disk has no room: nothing was stored, and no page was wrongly marked clean."""
    if isinstance(error, sqlite3.Error):
        return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_FULL
    return isinstance(error, OSError) and error.errno in _NO_ROOM


def name_cause(files: Files, path: Path, error: BaseException) -> bool:
    """Find out whether a failed write had no room, and mark the error accordingly.

    Args:
        files: the disk.
        path: of the database.
        error: becomes an error of SQLite for a full disk, which `is_full` recognises.

    Returns:
        Whether the cause is known. If not, the disk takes writes again: it was full for a moment,
        or only one file is broken.
    """
    if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_IOERR_WRITE:
        return True
    try:
        _try_write(files, path)
    except OSError as found:
        if found.errno in _NO_ROOM:
            assert isinstance(error, sqlite3.Error)
            error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_FULL, "SQLITE_FULL"
            error.args = (f"database or disk is full: {os.strerror(found.errno)}",)
        return True
    return False


def _try_write(files: Files, path: Path) -> None:
    """Write a scratch file beside the database.

    Raises:
        OSError: with the errno that SQLite does not report.
    """
    sizes = [
        files.size(one) for one in (path, path.with_name(path.name + "-wal")) if files.identity(one)
    ]
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if resource.RLIM_INFINITY != limit < max(sizes, default=0) + _TRIED_BYTES:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
    scratch = path.with_name(path.name + ".try")
    try:
        file = files.open(scratch, create=True)
        try:
            file.write(bytes(_TRIED_BYTES), 0)
        finally:
            file.close()
    finally:
        with contextlib.suppress(OSError):
            files.remove(scratch)
