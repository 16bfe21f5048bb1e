"""Handles a full disk (see `ReservedSpace`) and a failing one.

After a disk error, the database is copied into new files before anything else is written. The
reason is that a failed fsync makes the kernel mark pages clean although they are not on the disk. A
later fsync succeeds without writing them, so the next power loss destroys those pages and
everything committed to the file since. A process that hits such an error therefore leaves a note
beside the database (`NAME.failed`) and exits. The next process to open the database finds the note,
and copies every byte into fresh files. The note need not survive a power loss, because anything
read after a power loss comes from the disk.

The database and its write-ahead log are copied as bytes, and SQLite opens only the copy. Closing a
connection to the failed file would copy the write-ahead log into that file, which is safe only if
the log is really on the disk.

    NAME.rescue    an incomplete copy, which the next attempt deletes
    NAME.rescued   a complete copy, which takes precedence over any other file

If `NAME.rescued` exists, the next open resumes the replacement from that point.
"""

import errno
import os
import resource
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from raytx.errors import ErrorCode
from raytx.storage.owner_lock import is_in_development
from raytx.storage.sqlite.disk import Files
from raytx.storage.sqlite.high_water_mark import mark_path, renew_mark
from raytx.telemetry.event_log import log_event

_CHUNK: Final = 1 << 20
_SIDES: Final = ("-wal", "-shm", "-journal")
_NO_INDEX: Final = frozenset(
    {sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_IOERR_SHMMAP, sqlite3.SQLITE_IOERR_SHMOPEN}
)
# Enough for the database to grow by a whole write-ahead log (16 MiB), plus a margin.
RESERVED_BYTES: Final = 24 << 20
REFILL_EVERY_MS: Final = 1_000
# A quota or `ulimit -f` counts as a full disk. Raising `ulimit -f` takes a restart of the
# deployment.
_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_TRIED_BYTES: Final = 1 << 18


class CopyError(Exception):
    """The database cannot be copied, or its copy is damaged: the message says why."""


def replace_failed(files: Files, path: Path) -> bool:
    """Replace a database with a copy after a disk failure, and return whether it was replaced.

    The owner calls this before opening the database.

    Raises:
        CopyError: the database cannot be copied; nothing was changed.
        sqlite3.Error, OSError: the disk is full or failed again; the call can be retried.
    """
    if not has_failed(files, path):
        return False
    if not files.identity(complete_copy_path(path)):
        _copy(files, path)
    for suffix in _SIDES:
        files.remove(_beside(path, suffix))
    # Sync before the rename, so that the old write-ahead log can never be applied to the copy.
    files.sync_directory(path.parent)
    files.rename(complete_copy_path(path), path)
    renew_mark(mark_path(path), files)
    files.sync_directory(path.parent)
    files.remove(_note(path))
    files.sync_directory(path.parent)
    return True


def has_failed(files: Files, path: Path) -> bool:
    """Whether a disk error was noted and the database has not been replaced by a copy since."""
    return bool(files.identity(_note(path)) or files.identity(complete_copy_path(path)))


def note_failure(files: Files, path: Path, error: BaseException) -> None:
    """Leave a note of the failure for the next process, on a best-effort basis."""
    with suppress(OSError), closing(files.open(_note(path), create=True)) as note:
        note.write(str(error).encode(errors="replace"), 0)
        note.sync()


def is_io_error(error: BaseException) -> bool:
    """Whether the disk failed, so that the kernel may have marked unwritten pages as clean."""
    if isinstance(error, sqlite3.Error):
        return _primary_code(error) == sqlite3.SQLITE_IOERR and not lacks_index(error)
    return isinstance(error, OSError) and error.errno == errno.EIO


def lacks_index(error: BaseException) -> bool:
    """Whether SQLite had no room for the index of the write-ahead log, or could not open it.

    The index holds no data. Even so, a commit that fails this way may have succeeded, because
    SQLite extends the index after writing the commit to the write-ahead log.
    """
    return getattr(error, "sqlite_errorcode", 0) in _NO_INDEX


def complete_copy_path(path: Path) -> Path:
    return path.with_name(path.name + ".rescued")


def _copy(files: Files, path: Path) -> None:
    draft = path.with_name(path.name + ".rescue")
    _remove(files, draft)
    try:
        for suffix in ("", "-wal"):
            if files.identity(_beside(path, suffix)):
                _copy_bytes(files, _beside(path, suffix), _beside(draft, suffix))
        _apply_log(files, draft)
        with closing(files.open(draft)) as file:
            file.sync()
    except sqlite3.Error, OSError:
        # Remove the failed copy, so that it does not use up disk space.
        with suppress(OSError):
            _remove(files, draft)
        raise
    files.rename(draft, complete_copy_path(path))
    files.sync_directory(path.parent)


def _remove(files: Files, draft: Path) -> None:
    for suffix in ("", *_SIDES):
        files.remove(_beside(draft, suffix))


def _copy_bytes(files: Files, source: Path, target: Path) -> None:
    with (
        closing(files.open(source)) as reading,
        closing(files.open(target, create=True)) as writing,
    ):
        offset = 0
        while chunk := reading.read(_CHUNK, offset):
            writing.write(chunk, offset)
            offset += len(chunk)


def _apply_log(files: Files, draft: Path) -> None:
    """Copy the write-ahead log of the incomplete copy into that copy, and check the result."""
    connection = files.connect(draft, "rw")
    try:
        (busy, _, _) = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        (found,) = connection.execute("PRAGMA quick_check(1)").fetchone()
    except sqlite3.DatabaseError as error:
        if _primary_code(error) not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise
        raise CopyError(str(error)) from error
    finally:
        connection.close()
    if busy or found != "ok":
        raise CopyError(f"the copy is damaged: {found}" if found != "ok" else "the copy is in use")


def _primary_code(error: sqlite3.Error) -> int:
    """Return the low byte of SQLite's extended result code."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _note(path: Path) -> Path:
    return _beside(path, ".failed")


def _beside(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


class ReservedSpace:
    """Disk space reserved beside a database, to finish open transactions when the disk is full.

    New work may begin only while `held` is true. The space is released when the disk fills up, and
    reserved again once the disk has room for the whole amount. A `size` of 0 reserves nothing, and
    neither does a database of `raytx dev`.
    """

    def __init__(self, files: Files, path: Path, size: int) -> None:
        self._files = files
        self._size = 0 if is_in_development(path.parent.parent) else size
        self._path = path.with_name(path.name + ".ballast")
        self._due_ms = 0
        self.held = self._reserve()

    def release(self, error: BaseException) -> bool:
        """Release the space because of this error; return False if it was already released."""
        if not self.held or not self._size:
            return False
        self.held = False
        self._files.remove(self._path)
        log_event(
            "disk_full",
            level="ERROR",
            code=ErrorCode.DISK_FULL,
            message=f"{self._path}: the reserved space was released; no new transactions are "
            f"admitted until there is room ({error})",
        )
        return True

    def is_due(self, now_ms: int) -> bool:
        """Whether to try reserving the space again.

        This is due a second after the write that released the space, and then once a second. Call
        it before each write, because the call sets the next time.
        """
        if not self.held and self._due_ms - REFILL_EVERY_MS <= now_ms < self._due_ms:
            return False
        self._due_ms = now_ms + REFILL_EVERY_MS
        return not self.held

    def refill(self) -> bool:
        self.held = self._reserve()
        if self.held:
            log_event(
                "room_again",
                message=f"{self._path}: the space is reserved again; new transactions are admitted",
            )
        return self.held

    def _reserve(self) -> bool:
        """Allocate the file even if it exists, because a copied file may have no disk blocks."""
        if not self._size:
            return True
        is_new = not self._files.identity(self._path)
        with closing(self._files.open(self._path, create=is_new)) as file:
            try:
                file.allocate(self._size)
            except OSError as error:
                if error.errno not in _NO_ROOM:
                    raise
            else:
                return True
        self._files.remove(self._path)
        return False


def is_full(error: BaseException) -> bool:
    """Whether the disk is full, in which case nothing was stored and no page was lost."""
    if isinstance(error, sqlite3.Error):
        return _primary_code(error) == sqlite3.SQLITE_FULL
    return isinstance(error, OSError) and error.errno in _NO_ROOM


def name_cause(files: Files, path: Path, error: BaseException) -> bool:
    """Turn a failed write's error into SQLITE_FULL if the cause was a lack of space.

    SQLite reports a full disk only for ENOSPC. An exhausted quota or a file size limit looks like
    any other failed write, so a trial write is used to find the cause. Returns False if the trial
    write succeeds, which means that the disk was full only briefly or that just one file is broken.
    """
    if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_IOERR_WRITE:
        return True
    try:
        _try_write(files, path)
    except OSError as found:
        if found.errno in _NO_ROOM:
            assert isinstance(error, sqlite3.Error)
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            error.sqlite_errorname = "SQLITE_FULL"
            error.args = (f"database or disk is full: {os.strerror(found.errno)}",)
        return True
    return False


def _try_write(files: Files, path: Path) -> None:
    """Write a scratch file beside the database, to get the errno that SQLite does not report."""
    sizes = [files.size(file) for file in (path, _beside(path, "-wal")) if files.identity(file)]
    limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if limit != resource.RLIM_INFINITY and limit < max(sizes, default=0) + _TRIED_BYTES:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
    scratch = path.with_name(path.name + ".try")
    try:
        with closing(files.open(scratch, create=True)) as file:
            file.write(bytes(_TRIED_BYTES), 0)
    finally:
        with suppress(OSError):
            files.remove(scratch)
