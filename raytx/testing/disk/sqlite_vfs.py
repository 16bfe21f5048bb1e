"""SQLite on a simulated disk: the `Files` port of the databases, and a VFS for APSW.

APSW brings its own SQLite, whose code for pages, locks and the write-ahead log runs unchanged. Two
things differ from production. First, a query fetches all rows at once. Second, unless the disk has
`shared_memory`, the index of the write-ahead log is on the heap (`locking_mode = EXCLUSIVE`), so a
reader gets a copy of the page cache.

The salts of the write-ahead log come from SQLite's own random generator. The bytes of the
write-ahead log therefore differ between runs, but the results do not.
"""

# ruff: noqa: ARG002, N802 - the port and SQLite prescribe names and arguments

from __future__ import annotations

import contextlib
import errno
import itertools
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Literal, cast

import apsw

from raytx.storage.sqlite.disk import (
    STATEMENTS_MAX,
    WAL_PAGES,
    Connection,
    DataFile,
    Lock,
    sqlite_error,
)
from raytx.testing.disk.device import Crashed, Device, FileHandle

_NAME: Final = "raytx-simulated"
_numbers = itertools.count(1)
_DISKS: weakref.WeakValueDictionary[str, Device] = weakref.WeakValueDictionary()
# The messages of Python's own `sqlite3`.
_ERRORS: Final = {
    apsw.SQLITE_CANTOPEN: (apsw.CantOpenError, "unable to open database file"),
    apsw.SQLITE_FULL: (apsw.FullError, "database or disk is full"),
}
# This marker in a file's name means that a process other than the database's owner opened the file.
_OTHER_PROCESS: Final = "-other"
_SHARED_FLAGS: Final = (
    apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
)
# When one of these files is synced for the first time, SQLite also syncs its directory.
_NEW_NAMES: Final = apsw.SQLITE_OPEN_WAL | apsw.SQLITE_OPEN_MAIN_JOURNAL


class SimulatedFiles:
    """The files port over a simulated disk; see `raytx.storage.sqlite.disk.Files`."""

    def __init__(self, disk: Device) -> None:
        self._disk = disk
        self.wal_pages = WAL_PAGES

    def connect(self, path: Path, mode: Literal["rw", "ro"]) -> Connection:
        """See `Files`. A reader sees the current contents of the page cache."""
        if mode == "rw":
            return open_connection(self._disk, str(path))
        return open_connection(self._disk.copy_of((str(path), f"{path}-wal")), str(path))

    def abandon(self, connection: Connection, path: Path) -> None:
        cast("SimulatedConnection", connection).keep_log()
        connection.close()

    def open(self, path: Path, *, create: bool = False) -> DataFile:
        handle = self._disk.open(str(path), create=create)
        if create and handle.inode.size:
            self._disk.truncate(handle, 0)
        return _SimulatedFile(self._disk, handle)

    def lock(self, path: Path) -> Lock:
        return _SimulatedFile(self._disk, self._disk.lock(str(path)))

    def identity(self, path: Path) -> int:
        inode = self._disk.find(str(path))
        return 0 if inode is None else id(inode)

    def size(self, path: Path) -> int:
        return self._disk.existing(str(path)).size

    def free_bytes(self, path: Path) -> int:
        return sys.maxsize if self._disk.capacity is None else self._disk.capacity - self._disk.used

    def make_directory(self, path: Path) -> None:
        """See `Files`. Simulated directories always exist."""

    def network(self, path: Path) -> str:
        return ""

    def locked_elsewhere(self, path: Path) -> str:
        return ""

    def sync_directory(self, path: Path) -> None:
        self._disk.sync_directory(str(path))

    def rename(self, source: Path, target: Path) -> None:
        self._disk.rename(str(source), str(target))

    def remove(self, path: Path) -> None:
        self._disk.remove(str(path))

    def new_uuid(self) -> str:
        """See `Files`. The result is the same in every run."""
        return f"{self._disk.number():032x}"


class _SimulatedFile:
    """A `DataFile`, or a `Lock`."""

    def __init__(self, disk: Device, handle: FileHandle) -> None:
        self._disk = disk
        self._handle = handle

    def read(self, size: int, offset: int) -> bytes:
        if not self._handle.alive:
            raise Crashed
        return bytes(self._handle.inode.cached[offset : offset + size])

    def write(self, data: bytes, offset: int) -> None:
        self._disk.write(self._handle, data, offset)

    def allocate(self, size: int) -> None:
        self._disk.allocate(self._handle, size)

    def sync(self) -> None:
        self._disk.sync(self._handle)

    sync_data = sync

    def close(self) -> None:
        self._disk.close(self._handle)

    release = close


def open_connection(disk: Device, path: str, *, other_process: bool = False) -> Connection:
    # SimulatedConnection has all the methods that the product uses.
    return cast("Connection", SimulatedConnection(disk, path, other_process=other_process))


class SimulatedConnection:
    """A simulated process's connection. Once the process is killed, every call raises `Crashed`."""

    def __init__(self, disk: Device, path: str, *, other_process: bool = False) -> None:
        self.path = path
        self.other_process = other_process
        self.text_factory: object = str
        self._disk = disk
        self._alive = True
        self._busy = False
        name = f"/{_name_of(disk)}{_OTHER_PROCESS if other_process else ''}{path}"
        self._connection = self._call(
            lambda: apsw.Connection(
                name, vfs=_NAME, flags=apsw.SQLITE_OPEN_READWRITE, statementcachesize=STATEMENTS_MAX
            )
        )
        disk.resources.append(self)
        if disk.shared_memory is None:
            self.execute("PRAGMA locking_mode = EXCLUSIVE")
        self.execute("PRAGMA wal_autocheckpoint = 0")
        # Configure a reader's connection like every other read-only connection.
        if other_process:
            self.keep_log()

    @property
    def in_transaction(self) -> bool:
        return bool(self._call(lambda: self._connection.in_transaction))

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> SimulatedCursor:
        return SimulatedCursor(
            self._call(lambda: self._connection.execute(sql, parameters or None).fetchall())
        )

    def executemany(self, sql: str, parameters: Iterable[Sequence[Any]]) -> SimulatedCursor:
        return SimulatedCursor(
            self._call(lambda: self._connection.executemany(sql, parameters).fetchall())
        )

    executescript = execute

    def close(self) -> None:
        """Close the connection; a dead process writes nothing more."""
        alive = self._alive
        self._busy = True
        # Unregister the connection from the disk only afterwards, because closing writes data and
        # may crash the process.
        self._close()
        self._busy = False
        if self in self._disk.resources:
            self._disk.resources.remove(self)
        if alive and not self._alive:
            raise Crashed

    def keep_log(self) -> None:
        """Make `close` leave the write-ahead log as it is."""
        self._call(self._keep_log)

    def kill(self) -> None:
        """Kill the process; only the disk calls this."""
        self._alive = False
        if not self._busy:
            self._close()

    def _keep_log(self) -> None:
        self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)

    def _close(self) -> None:
        with contextlib.suppress(apsw.Error, OSError):
            if not self._alive:
                self._keep_log()
            self._connection.close()

    def _call(self, work: Callable[[], Any]) -> Any:
        if not self._alive:
            raise Crashed
        self._busy = True
        try:
            return work()
        except apsw.Error as error:
            code = int(getattr(error, "extendedresult", 0) or apsw.SQLITE_ERROR)
            raise sqlite_error(code, type(error).__name__, str(error)) from None
        except UnicodeDecodeError as error:
            # Text that cannot be decoded means that the file is damaged.
            raise sqlite_error(
                apsw.SQLITE_ERROR, "SQLITE_ERROR", f"Could not decode to UTF-8: {error}"
            ) from None
        finally:
            self._busy = False
            if not self._alive:
                self._close()
                raise Crashed


class SimulatedCursor:
    def __init__(self, rows: list[Any]) -> None:
        self._rows = iter(rows)

    def __iter__(self) -> Iterator[Any]:
        return self._rows

    def fetchone(self) -> Any:
        return next(self._rows, None)

    def fetchall(self) -> list[Any]:
        return list(self._rows)


class _File:
    """A file that SQLite has open."""

    def __init__(self, disk: Device, handle: FileHandle, *, syncs_name: bool) -> None:
        self._disk = disk
        self._handle = handle
        self._syncs_name = syncs_name

    def xRead(self, amount: int, offset: int) -> bytes:
        return bytes(self._contents()[offset : offset + amount])

    def xWrite(self, data: Any, offset: int) -> None:
        # Handle errors inline instead of using `_io`, which is too slow for the hundreds of writes
        # in a schedule.
        try:
            self._disk.write(self._handle, bytes(data), offset)
        except (Crashed, OSError) as error:
            raise _as_sqlite(error, apsw.SQLITE_IOERR_WRITE) from None

    def xTruncate(self, size: int) -> None:
        with _io(apsw.SQLITE_IOERR_TRUNCATE):
            self._disk.truncate(self._handle, size)

    def xSync(self, _flags: int) -> None:
        with _io(apsw.SQLITE_IOERR_FSYNC):
            self._disk.sync(self._handle)
        if self._syncs_name:
            # SQLite ignores errors of this sync.
            with contextlib.suppress(Crashed, OSError):
                self._disk.sync_directory(self._handle.path.rpartition("/")[0])
            self._syncs_name = False

    def xFileSize(self) -> int:
        return len(self._contents())

    def xFileControl(self, _operation: int, _pointer: int) -> bool:
        return False

    # The owner's lock allows only one connection, so SQLite's own locks can be no-ops.
    def xLock(self, level: int) -> None:
        self._contents()

    def xUnlock(self, level: int) -> None:
        """Do nothing."""

    def xCheckReservedLock(self) -> bool:
        return False

    def xSectorSize(self) -> int:
        return 4096

    def xDeviceCharacteristics(self) -> int:
        return int(apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE)

    def xClose(self) -> None:
        self._disk.close(self._handle)

    def _contents(self) -> bytes | bytearray:
        """Return the cached contents, or fail if the process has been killed."""
        if not self._handle.alive:
            raise _io_error(apsw.SQLITE_IOERR)
        return self._handle.inode.cached


class _SharedFile(_File, apsw.VFSFile):
    """A database file whose connections share memory.

    The locks and the shared memory come from an underlying file object of SQLite's own VFS.
    """

    def __init__(self, disk: Device, handle: FileHandle) -> None:
        _File.__init__(self, disk, handle, syncs_name=False)
        assert disk.shared_memory is not None
        place = disk.shared_memory / f"{_name_of(disk)}-{id(handle.inode):x}"
        apsw.VFSFile.__init__(self, "unix", str(place), [_SHARED_FLAGS, 0])

    xLock = apsw.VFSFile.xLock  # noqa: N815
    xUnlock = apsw.VFSFile.xUnlock  # noqa: N815
    xCheckReservedLock = apsw.VFSFile.xCheckReservedLock  # noqa: N815

    def xClose(self) -> None:
        _File.xClose(self)
        apsw.VFSFile.xClose(self)


class _Vfs(apsw.VFS):
    """All simulated disks; the first part of a path names the disk."""

    def __init__(self) -> None:
        super().__init__(_NAME, base="")

    def xFullPathname(self, name: str) -> str:
        return name

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> Any:
        assert isinstance(name, (str, apsw.URIFilename)), "temporary files are kept in memory"
        text = name if isinstance(name, str) else name.filename()
        disk, path = _locate(text)
        create = bool(flags[0] & apsw.SQLITE_OPEN_CREATE)
        flags[1] = flags[0]
        with _io(apsw.SQLITE_CANTOPEN):
            handle = disk.open(
                path, create=create, other_process=text.split("/", 2)[1].endswith(_OTHER_PROCESS)
            )
            if disk.shared_memory is not None and flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
                return _SharedFile(disk, handle)
            return _File(disk, handle, syncs_name=create and bool(flags[0] & _NEW_NAMES))

    def xAccess(self, name: str, _flags: int) -> bool:
        disk, path = _locate(name)
        return disk.find(path) is not None

    def xDelete(self, name: str, syncdir: bool) -> None:  # noqa: FBT001
        disk, path = _locate(name)
        with _io(apsw.SQLITE_IOERR_DELETE):
            disk.remove(path)
            if syncdir:
                disk.sync_directory(path.rpartition("/")[0])


# The VFS stays registered with SQLite only as long as this reference exists.
_VFS: Final = _Vfs()


def _name_of(disk: Device) -> str:
    for name, known in _DISKS.items():
        if known is disk:
            return name
    name = str(next(_numbers))
    _DISKS[name] = disk
    return name


def _locate(name: str) -> tuple[Device, str]:
    _, disk, path = name.split("/", 2)
    return _DISKS[disk.removesuffix(_OTHER_PROCESS)], f"/{path}"


@contextlib.contextmanager
def _io(code: int) -> Iterator[None]:
    try:
        yield
    except (Crashed, OSError) as error:
        raise _as_sqlite(error, code) from None


def _as_sqlite(error: Crashed | OSError, code: int) -> apsw.Error:
    """Translate a disk error as SQLite's Unix VFS would."""
    if isinstance(error, Crashed):
        # `SimulatedConnection` then raises `Crashed`.
        return _io_error(apsw.SQLITE_IOERR)
    is_full = error.errno == errno.ENOSPC and code == apsw.SQLITE_IOERR_WRITE
    return _io_error(apsw.SQLITE_FULL if is_full else code)


def _io_error(code: int) -> apsw.Error:
    kind, text = _ERRORS.get(code, (apsw.IOError, "disk I/O error"))
    error: Any = kind(text)
    error.extendedresult = code
    return cast("apsw.Error", error)
