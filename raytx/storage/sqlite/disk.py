"""The interface between a database and the disk.

`OwnedDatabase`, its high-water mark, its lock and its reserved space reach the disk only through
`Files`. So tests run the same code on a simulated disk
(`raytx.testing.disk.simulated_disk`).
"""

import contextlib
import functools
import os
import sqlite3
import uuid
from pathlib import Path
from typing import Final, Literal, Protocol

from raytx.storage.owner_lock import OwnerLock, locked_elsewhere
from raytx.storage.sqlite.file_system import unsafe_file_system
from raytx.storage.sqlite.forks import FORK_GATE
from raytx.storage.system import allocate, sync_file

BUSY_TIMEOUT_S: Final = 5.0
# A checkpoint is due when the write-ahead log has this many pages (16 MiB).
WAL_PAGES: Final = 4_000
# The number of prepared statements that a connection caches.
STATEMENTS_MAX: Final = 256
# Connections that cannot be closed without a checkpoint stay open until the process exits.
_LEFT_OPEN: Final[list[sqlite3.Connection]] = []
_ERRORS: Final[dict[int, type[sqlite3.Error]]] = {
    sqlite3.SQLITE_CORRUPT: sqlite3.DatabaseError,
    sqlite3.SQLITE_NOTADB: sqlite3.DatabaseError,
    sqlite3.SQLITE_CONSTRAINT: sqlite3.IntegrityError,
    sqlite3.SQLITE_MISUSE: sqlite3.ProgrammingError,
}

# The type that `Files.connect` returns.
Connection = sqlite3.Connection


def sqlite_error(code: int, name: str, message: str) -> Exception:
    error = _ERRORS.get(code & 0xFF, sqlite3.OperationalError)(message)
    error.sqlite_errorcode = code
    error.sqlite_errorname = name
    return error


def is_left_open(connection: sqlite3.Connection) -> bool:
    """Return whether `Files.abandon` was unable to close a connection."""
    return connection in _LEFT_OPEN


class DataFile(Protocol):
    def read(self, size: int, offset: int) -> bytes:
        """Up to `size` bytes; fewer at the end of the file."""

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data` to the page cache, without syncing it to disk."""

    def allocate(self, size: int) -> None:
        """Reserve disk space for a file of this many bytes; durable only once synced."""

    def sync(self) -> None:
        """Make everything that was written durable."""

    def sync_data(self) -> None:
        """Like `sync`, except for the file's timestamps."""

    def close(self) -> None: ...


class Lock(Protocol):
    """The right to write a database, held until `release` or the end of the process."""

    def release(self) -> None: ...


class Files(Protocol):
    """The disk operations of a database; all may raise OSError, and `connect` sqlite3.Error.

    The methods here work on real files, and a simulated disk replaces all of them. A checkpoint is
    due when the write-ahead log has `wal_pages` pages.
    """

    wal_pages: int

    def connect(self, path: Path, mode: Literal["rw", "ro"]) -> sqlite3.Connection:
        """Connect to an existing database, in autocommit mode and without automatic checkpoints."""
        FORK_GATE.check()
        connection = sqlite3.connect(
            f"{path.resolve().as_uri()}?mode={mode}",
            uri=True,
            isolation_level=None,
            check_same_thread=False,
            cached_statements=STATEMENTS_MAX,
            timeout=BUSY_TIMEOUT_S,
        )
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        # Only macOS needs this, where an ordinary sync leaves the data in the drive's cache.
        connection.execute("PRAGMA fullfsync = ON")
        return connection

    def abandon(self, connection: sqlite3.Connection, path: Path) -> None:
        """Close a connection after a disk error, without the checkpoint that SQLite would run."""
        # Make sure that the last connection to close is read-only, because such a connection runs
        # no checkpoint.
        try:
            last = self.connect(path, "ro")
            last.execute("BEGIN")
            last.execute("SELECT count(*) FROM sqlite_master").fetchone()
        except sqlite3.Error:
            _LEFT_OPEN.append(connection)
            return
        connection.close()
        last.close()

    def open(self, path: Path, *, create: bool = False) -> DataFile:
        """Open a file; with `create`, replace any existing file with an empty one."""
        flags = os.O_CREAT | os.O_TRUNC if create else 0
        return _RealFile(os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600))

    def lock(self, path: Path) -> Lock:
        """Acquire a lock file; raises `LockedError` if its holder cannot be killed."""
        return OwnerLock(path)

    def identity(self, path: Path) -> int:
        """Return the file's inode, which changes when the file is replaced; 0 if it is missing."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            return path.stat().st_ino
        return 0

    def size(self, path: Path) -> int:
        return path.stat().st_size

    def free_bytes(self, path: Path) -> int:
        """How many bytes can still be written to the disk of a file."""
        found = os.statvfs(path)
        return found.f_bavail * found.f_frsize

    def make_directory(self, path: Path) -> None:
        """Create a private directory and any missing parents."""
        path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def network(self, path: Path) -> str:
        """Return the type of a file's file system if it is unsafe for SQLite, otherwise ""."""
        return _network(path.parent)

    def locked_elsewhere(self, path: Path) -> str:
        """Describe the process on another machine that holds a lock file; empty if none."""
        holder = locked_elsewhere(path)
        return f"process {holder.pid}" if holder else ""

    def sync_directory(self, path: Path) -> None:
        """Make the creation, renaming and removal of a directory's files durable."""
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            sync_file(fd)
        finally:
            os.close(fd)

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file atomically over another one."""
        source.rename(target)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def new_uuid(self) -> str:
        return uuid.uuid4().hex


class _RealFile:
    def __init__(self, fd: int) -> None:
        self._fd = fd

    def read(self, size: int, offset: int) -> bytes:
        return os.pread(self._fd, size, offset)

    def write(self, data: bytes, offset: int) -> None:
        written = os.pwrite(self._fd, data, offset)
        while written < len(data):
            written += os.pwrite(self._fd, data[written:], offset + written)

    def allocate(self, size: int) -> None:
        allocate(self._fd, size)

    def sync(self) -> None:
        sync_file(self._fd)

    def sync_data(self) -> None:
        sync_file(self._fd, data_only=True)

    def close(self) -> None:
        os.close(self._fd)


class RealFiles(Files):
    """The machine's own disk."""

    wal_pages = WAL_PAGES


@functools.lru_cache(maxsize=256)
def _network(directory: Path) -> str:
    return unsafe_file_system(directory)


REAL_FILES: Final[Files] = RealFiles()
