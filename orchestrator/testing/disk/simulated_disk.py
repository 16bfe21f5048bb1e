"""A simulated disk: it loses unsynced data with the power, fills up, and fails on demand.

The production databases run on it: `SimulatedDisk.files` is their port for files, and SQLite
reaches it through a VFS for APSW, so tests check the product itself and not a model of it.

- A write goes to the page cache. A sync of the file makes its writes durable.
- A loss of power keeps durable data and any subset of the unsynced writes. A sector of 512 bytes is
  written whole, but a write of several sectors may be cut between them; the last one that arrives
  may be cut at any byte.
- A created, renamed or removed name is durable after a sync of its directory; before that, a loss
  of power may undo any subset of these changes.
- The death of a process keeps the page cache.
- A failed sync marks the pages clean: a later sync succeeds, and a loss of power still loses them.

All random choices follow from the seed, and no time passes. Only the salts of SQLite's write-ahead
log come from the library's own generator: its bytes differ between runs, the results do not.

APSW brings its own SQLite, whose code for pages, locks and the write-ahead log runs unchanged. Two
things differ from production: a query fetches all rows at once, and the index of the write-ahead
log is on the heap (`locking_mode = EXCLUSIVE`) unless the disk has `shared_memory`, so a reader
gets a copy of the page cache.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import random
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final, Literal, NamedTuple, cast

import apsw

from raytx.orchestrator.storage.sqlite.disk import (
    WAL_PAGES,
    Connection,
    DataFile,
    Files,
    Lock,
    sqlite_error,
)
from raytx.orchestrator.testing.simulation.world import Crashed

Operation = Literal["write", "sync", "truncate", "create", "rename", "remove", "sync_directory"]


class SimulatedDisk:
    """One disk with its page cache, and the processes that use it: one for each database.

    Args:
        seed: all random choices follow from it.
        capacity: bytes; None = never full.

    Attributes:
        files: the port for the production databases.
        on_point: called with path and operation before each change; it may call `power_loss` or
            `process_kill`, which raises `Crashed` in the running code.
        capacity: bytes; may be changed at any time.
        error_when_full: an errno: ENOSPC, or EDQUOT where the capacity is a quota.
        crashes: how often each kind of crash has happened, by name.
        shared_memory: a real directory for the memory that SQLite's connections share; `reader`
            needs it.
    """

    def __init__(self, seed: int | str = 0, *, capacity: int | None = None) -> None:
        self.seed = seed
        self.files: Files = SimulatedFiles(self)
        self.on_point: Callable[[str, Operation], None] | None = None
        self.capacity = capacity
        self.error_when_full = errno.ENOSPC
        self.crashes: dict[str, int] = {}
        self.connections: list[SimulatedConnection] = []
        self.shared_memory: Path | None = None
        self._random = random.Random(f"disk/{seed}")
        self._names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        # Each element is one change; a rename changes two names.
        self._unsynced_names: list[tuple[tuple[str, Inode | None], ...]] = []
        self._handles: list[Handle] = []
        self._faults: dict[str, list[_Fault]] = {}
        self._last_killed: Callable[[str], bool] | None = None
        self._used = 0
        self._number = 0

    def __repr__(self) -> str:
        return f"SimulatedDisk(seed={self.seed!r}, files={len(self._names)}, bytes={self._used})"

    @property
    def used(self) -> int:
        """Bytes in use."""
        return self._used

    def fork(self, seed: int | str) -> SimulatedDisk:
        """Return another disk with the present contents, all of them durable; cheap."""
        other = SimulatedDisk(seed, capacity=self.capacity)
        for path, inode in self._names.items():
            copy = Inode(bytes(inode.cached))
            copy.reserved = inode.reserved
            other._names[path] = other._durable_names[path] = copy
        other._used = self._used
        return other

    def power_loss(self) -> None:
        """Kill every process, and lose any part of the unsynced data."""
        self._count("power_loss")
        self._kill(lambda _: True, other_process=True)
        share = self._random.choice((0.0, 0.25, 0.5, 0.75, 1.0))
        for named in self._unsynced_names:
            if self._random.random() < share:
                _set_names(self._durable_names, named)
        self._unsynced_names.clear()
        for inode in dict.fromkeys((*self._names.values(), *self._durable_names.values())):
            inode.lose_unsynced(self._random, share)
        self._names = dict(self._durable_names)
        self._used = sum(inode.size for inode in self._names.values())

    def process_kill(self, database: Path) -> None:
        """Kill the process that owns a database; its writes stay in the page cache."""
        self._count("process_kill")
        self._kill(lambda path: _belongs(path, str(database)), other_process=False)

    def drop_clean_pages(self) -> None:
        """Drop clean pages from the page cache, also those that a failed sync has marked clean."""
        for inode in self._names.values():
            inode.drop_clean()

    def fail(
        self,
        operation: Operation,
        error: int,
        *,
        path: str = "",
        after: int = 0,
        times: int = 1,
        applied: bool | None = None,
    ) -> None:
        """Make operations fail.

        Args:
            operation: which ones.
            error: an errno.
            path: only for files whose path ends with this.
            after: so many of them succeed first.
            times: so many then fail.
            applied: whether the disk carries them out all the same; None = random. After a failed
                sync, what was not applied is not written by a later sync either.
        """
        self._faults.setdefault(operation, []).append(_Fault(error, path, after, times, applied))

    def heal(self) -> None:
        """Remove all requested failures; a full disk stays full."""
        self._faults.clear()

    def find(self, path: str) -> Inode | None:
        """Return the file of that name."""
        return self._names.get(path)

    def contents(self) -> dict[str, bytes]:
        """Return the contents of every file, by path."""
        return {path: bytes(inode.cached) for path, inode in self._names.items()}

    def store(self, path: str, content: bytes) -> None:
        """Replace a file durably, as somebody who tampers with it would."""
        self._names[path] = self._durable_names[path] = Inode(content)
        self._unsynced_names = [named for named in self._unsynced_names if path not in dict(named)]
        self._used = sum(inode.size for inode in self._names.values())

    def copy_of(self, paths: Iterable[str]) -> SimulatedDisk:
        """Return a disk with the present contents of some files."""
        other = SimulatedDisk()
        for path in paths:
            inode = self._names.get(path)
            if inode is not None:
                other.store(path, bytes(inode.cached))
        return other

    def reader(self, database: Path) -> Connection:
        """Connect from another process, which outlives the owner and shares memory with it."""
        assert self.shared_memory is not None
        return open_connection(self, str(database), other_process=True)

    def open(self, path: str, *, create: bool = False, other_process: bool = False) -> Handle:
        """Open a file.

        Args:
            path: of the file.
            create: whether to create it if it does not exist.
            other_process: whether another process than the database's owner opens it.

        Raises:
            OSError: it does not exist, or cannot be created.
        """
        inode = self._names.get(path)
        if create:
            if inode is None:
                inode = Inode()
                self._change_names("create", path, (path, inode))
        elif inode is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        handle = Handle(path, inode or Inode(), other_process=other_process)
        self._handles.append(handle)
        return handle

    def close(self, handle: Handle) -> None:
        """Close a file."""
        handle.alive = False
        if handle in self._handles:
            self._handles.remove(handle)

    def write(self, handle: Handle, data: bytes, offset: int) -> None:
        """Write to the page cache."""
        self._change(handle, "write", Change(offset, data), offset + len(data))

    def truncate(self, handle: Handle, size: int) -> None:
        """Truncate or extend a file."""
        self._change(handle, "truncate", Change(size, None), size)

    def allocate(self, handle: Handle, size: int) -> None:
        """Reserve space for a file."""
        self._point(handle, "write")
        self._take(max(size - handle.inode.size, 0))
        handle.inode.reserved = max(handle.inode.reserved, size)

    def sync(self, handle: Handle) -> None:
        """Make a file's writes durable."""
        self._point(handle, "sync")
        inode = handle.inode
        fault = self._due("sync", handle.path)
        if fault is None:
            inode.sync()
            return
        share = {True: 1.0, False: 0.0, None: self._random.random()}[fault.applied]
        inode.sync_part(self._random, share)
        raise OSError(fault.error, os.strerror(fault.error), handle.path)

    def rename(self, source: str, target: str) -> None:
        """Rename a file, replacing any other of that name."""
        inode = self._names.get(source)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), source)
        self._change_names("rename", target, (target, inode), (source, None))

    def remove(self, path: str) -> None:
        """Remove a file, if it exists."""
        if path in self._names:
            self._change_names("remove", path, (path, None))

    def sync_directory(self, directory: str) -> None:
        """Make the names in a directory durable."""
        self._point_at(directory, "sync_directory")
        fault = self._due("sync_directory", directory)
        if fault is not None and not fault.applied:
            raise OSError(fault.error, os.strerror(fault.error), directory)
        kept = []
        for named in self._unsynced_names:
            if any(path.rpartition("/")[0] == directory for path, _ in named):
                _set_names(self._durable_names, named)
            else:
                kept.append(named)
        self._unsynced_names = kept
        if fault is not None:
            raise OSError(fault.error, os.strerror(fault.error), directory)

    def lock(self, path: str) -> Handle:
        """Take a lock; the process that held it is killed, as the production lock does."""
        if any(handle.path == path for handle in self._handles):
            self.process_kill(Path(path.removesuffix(".lock")))
        handle = Handle(path, Inode())
        self._handles.append(handle)
        return handle

    def number(self) -> int:
        """Return the next number, from 1."""
        self._number += 1
        return self._number

    def _change(self, handle: Handle, operation: Operation, change: Change, size: int) -> None:
        self._point(handle, operation)
        fault = self._due(operation, handle.path) if self._faults else None
        if fault is None or self._draws(fault):
            inode = handle.inode
            before = inode.size
            if size > before:
                self._take(size - before)
            inode.change(change)
            if operation == "truncate":
                inode.reserved = min(inode.reserved, size)
                self._used -= max(before - inode.size, 0)
        if fault is not None:
            raise OSError(fault.error, os.strerror(fault.error), handle.path)

    def _change_names(
        self, operation: Operation, at: str, *named: tuple[str, Inode | None]
    ) -> None:
        self._point_at(at, operation)
        fault = self._due(operation, at)
        if fault is not None and not fault.applied:
            raise OSError(fault.error, os.strerror(fault.error), at)
        _set_names(self._names, named)
        self._unsynced_names.append(named)
        self._used = sum(inode.size for inode in self._names.values())
        if fault is not None:
            raise OSError(fault.error, os.strerror(fault.error), at)

    def _take(self, grown: int) -> None:
        if self.capacity is not None and self._used + grown > self.capacity:
            self._count("disk_full")
            raise OSError(self.error_when_full, os.strerror(self.error_when_full))
        self._used += grown

    def _point(self, handle: Handle, operation: Operation) -> None:
        if handle.alive:
            self._call(handle.path, operation)
        if not handle.alive:
            raise Crashed

    def _point_at(self, path: str, operation: Operation) -> None:
        """Pass a point where a name changes, and crash if the process was killed there.

        Its process is the one that owns the file. For a directory that is unknown, so any process
        that was killed counts.
        """
        self._last_killed = None
        self._call(path, operation)
        killed = self._last_killed
        if killed is not None and (operation == "sync_directory" or killed(path)):
            raise Crashed

    def _call(self, path: str, operation: Operation) -> None:
        if self.on_point is not None:
            self.on_point(path, operation)

    def _due(self, operation: Operation, path: str) -> _Fault | None:
        for fault in self._faults.get(operation, ()):
            if not path.endswith(fault.path) or not fault.times:
                continue
            if fault.after:
                fault.after -= 1
                continue
            fault.times -= 1
            self._count(f"{operation}_{errno.errorcode[fault.error]}")
            return fault
        return None

    def _draws(self, fault: _Fault) -> bool:
        return bool(self._random.getrandbits(1)) if fault.applied is None else fault.applied

    def _kill(self, chosen: Callable[[str], bool], *, other_process: bool) -> None:
        self._last_killed = chosen
        for handle in [
            one for one in self._handles if chosen(one.path) and other_process >= one.other_process
        ]:
            handle.alive = False
            self._handles.remove(handle)
        for connection in [
            one
            for one in self.connections
            if chosen(one.path) and other_process >= one.other_process
        ]:
            self.connections.remove(connection)
            connection.kill()

    def _count(self, what: str) -> None:
        self.crashes[what] = self.crashes.get(what, 0) + 1


class SimulatedFiles:
    """The files port over a simulated disk; see `raytx.orchestrator.storage.sqlite.disk.Files`."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk
        self.wal_pages = WAL_PAGES

    def connect(self, path: Path, mode: Literal["rw", "ro"]) -> Connection:
        """See `Files`; a reader gets what the page cache holds at this moment."""
        if mode == "rw":
            return open_connection(self._disk, str(path))
        return open_connection(self._disk.copy_of((str(path), f"{path}-wal")), str(path))

    def abandon(self, connection: Connection, path: Path) -> None:  # noqa: ARG002 - the port
        cast("SimulatedConnection", connection).keep_log()
        connection.close()

    def open(self, path: Path, *, create: bool = False) -> DataFile:
        handle = self._disk.open(str(path), create=create)
        if create and handle.inode.size:
            self._disk.truncate(handle, 0)
        return _SimulatedFile(self._disk, handle)

    def lock(self, path: Path) -> Lock:
        return _SimulatedLock(self._disk, self._disk.lock(str(path)))

    def identity(self, path: Path) -> int:
        inode = self._disk.find(str(path))
        return 0 if inode is None else id(inode)

    def size(self, path: Path) -> int:
        inode = self._disk.find(str(path))
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return inode.size

    def free_bytes(self, path: Path) -> int:  # noqa: ARG002 - the port
        return sys.maxsize if self._disk.capacity is None else self._disk.capacity - self._disk.used

    def make_directory(self, path: Path) -> None:
        """See `Files`; directories are always there."""

    def network(self, path: Path) -> str:  # noqa: ARG002 - the port
        return ""

    def held_elsewhere(self, path: Path) -> str:  # noqa: ARG002 - the port
        return ""

    def sync_directory(self, path: Path) -> None:
        self._disk.sync_directory(str(path))

    def rename(self, source: Path, target: Path) -> None:
        self._disk.rename(str(source), str(target))

    def remove(self, path: Path) -> None:
        self._disk.remove(str(path))

    def new_uuid(self) -> str:
        """See `Files`; the same in every run."""
        return f"{self._disk.number():032x}"


class _SimulatedFile:
    def __init__(self, disk: SimulatedDisk, handle: Handle) -> None:
        self._disk, self._handle = disk, handle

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

    def close(self) -> None:
        self._disk.close(self._handle)


class _SimulatedLock:
    def __init__(self, disk: SimulatedDisk, handle: Handle) -> None:
        self._disk, self._handle = disk, handle

    def release(self) -> None:
        self._disk.close(self._handle)


class _Fault:
    """A failure that was requested and is still to happen."""

    def __init__(self, error: int, path: str, after: int, times: int, applied: bool | None) -> None:  # noqa: FBT001
        self.error, self.path, self.after, self.times, self.applied = (
            error,
            path,
            after,
            times,
            applied,
        )


def _set_names(names: dict[str, Inode], named: tuple[tuple[str, Inode | None], ...]) -> None:
    for path, inode in named:
        if inode is None:
            names.pop(path, None)
        else:
            names[path] = inode


def _belongs(path: str, database: str) -> bool:
    """Return whether a file belongs to a database: itself, its write-ahead log, lock and others."""
    return path == database or path.startswith((f"{database}-", f"{database}."))


SECTOR: Final = 512
# Share of the surviving unsynced writes that are cut after a loss of power.
_TORN_SHARE: Final = 0.3


class Change(NamedTuple):
    """An unsynced write; without data, the file was truncated or extended to `offset` bytes."""

    offset: int
    data: bytes | None


class Inode:
    """The contents of one file."""

    __slots__ = ("cached", "durable", "reserved", "unsynced")

    def __init__(self, content: bytes = b"") -> None:
        self.cached: bytes | bytearray = content
        # Shared with forks of the disk until it is changed.
        self.durable: bytes | bytearray = content
        self.unsynced: list[Change] = []
        self.reserved = 0

    @property
    def size(self) -> int:
        """The space that it takes, in bytes."""
        return max(len(self.cached), self.reserved)

    def change(self, change: Change) -> None:
        self.cached = applied(self.cached, change)
        self.unsynced.append(change)

    def sync(self) -> None:
        for change in self.unsynced:
            self.durable = applied(self.durable, change)
        self.unsynced.clear()

    def sync_part(self, random: Random, share: float) -> None:
        """Fail a sync: a part becomes durable; the rest counts as clean, and is never written."""
        for change in self.unsynced:
            if random.random() < share:
                self.durable = applied(self.durable, change)
        self.unsynced.clear()

    def drop_clean(self) -> None:
        """Drop the clean pages from the page cache, so that they are read from the disk again."""
        content = self.durable
        self.cached = bytes(content)
        for change in self.unsynced:
            self.cached = applied(self.cached, change)

    def lose_unsynced(self, random: Random, share: float) -> None:
        """Lose power: durable data survives, and any part of the rest."""
        kept = [change for change in self.unsynced if random.random() < share]
        for index, change in enumerate(kept):
            if change.data is not None and random.random() < _TORN_SHARE:
                cut = random.randrange(len(change.data) + 1)
                # Only the last write may be cut within a sector.
                if index < len(kept) - 1:
                    cut = max((change.offset + cut) // SECTOR * SECTOR - change.offset, 0)
                kept[index] = Change(change.offset, change.data[:cut])
        for change in kept:
            self.durable = applied(self.durable, change)
        self.unsynced.clear()
        self.cached = bytes(self.durable)


class Handle:
    """An open file of a process, or its lock."""

    __slots__ = ("alive", "inode", "other_process", "path")

    def __init__(self, path: str, inode: Inode, *, other_process: bool = False) -> None:
        self.path, self.inode, self.other_process = path, inode, other_process
        self.alive = True


def applied(content: bytes | bytearray, change: Change) -> bytearray:
    """Return the content after a change; a bytearray is changed in place."""
    changed = content if isinstance(content, bytearray) else bytearray(content)
    if change.data is None:
        del changed[change.offset :]
        changed.extend(bytes(change.offset - len(changed)))
        return changed
    if len(changed) < change.offset:
        changed.extend(bytes(change.offset - len(changed)))
    changed[change.offset : change.offset + len(change.data)] = change.data
    return changed


_NAME: Final = "raytx-simulated"
_STATEMENTS_MAX: Final = 256
_DISKS: weakref.WeakValueDictionary[str, SimulatedDisk] = weakref.WeakValueDictionary()
_numbers = itertools.count(1)
# The messages of Python's own `sqlite3`.
_TEXTS: Final = {
    apsw.SQLITE_CANTOPEN: "unable to open database file",
    apsw.SQLITE_FULL: "database or disk is full",
}
# Part of a file's name where another process than the database's owner opens it.
_OTHER_PROCESS: Final = "-other"
_SHARED_FLAGS: Final = (
    apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
)
# SQLite syncs the directory with the first sync of these files.
_NEW_NAMES: Final = apsw.SQLITE_OPEN_WAL | apsw.SQLITE_OPEN_MAIN_JOURNAL


def open_connection(disk: SimulatedDisk, path: str, *, other_process: bool = False) -> Connection:
    """Connect to a database on a simulated disk.

    Raises:
        sqlite3.OperationalError: the database does not exist.
    """
    # It has the methods that the product uses.
    return cast("Connection", SimulatedConnection(disk, path, other_process=other_process))


class SimulatedConnection:
    """A connection of a simulated process; once that is killed, every call raises `Crashed`."""

    def __init__(self, disk: SimulatedDisk, path: str, *, other_process: bool = False) -> None:
        self.path, self.other_process = path, other_process
        self.text_factory: object = str
        self._disk = disk
        self._alive, self._busy = True, False
        name = f"/{_name_of(disk)}{_OTHER_PROCESS if other_process else ''}{path}"
        self._connection = self._call(
            lambda: apsw.Connection(
                name,
                vfs=_vfs(),
                flags=apsw.SQLITE_OPEN_READWRITE,
                statementcachesize=_STATEMENTS_MAX,
            )
        )
        disk.connections.append(self)
        if disk.shared_memory is None:
            self.execute("PRAGMA locking_mode = EXCLUSIVE")
        self.execute("PRAGMA wal_autocheckpoint = 0")
        # Like every connection that only reads.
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

    def executescript(self, sql: str) -> SimulatedCursor:
        return self.execute(sql)

    def close(self) -> None:
        """Close the connection; a dead process writes nothing more."""
        alive, self._busy = self._alive, True
        # The disk must still know the connection: closing writes, and may kill the process.
        self._close()
        self._busy = False
        if self in self._disk.connections:
            self._disk.connections.remove(self)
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
            raise _translated(error) from None
        except UnicodeDecodeError as error:
            # The file is damaged.
            raise sqlite_error(
                apsw.SQLITE_ERROR, "SQLITE_ERROR", f"Could not decode to UTF-8: {error}"
            ) from None
        finally:
            self._busy = False
            if not self._alive:
                self._close()
                raise Crashed


class SimulatedCursor:
    """The rows of a statement."""

    __slots__ = ("_rows",)

    def __init__(self, rows: list[Any]) -> None:
        self._rows = iter(rows)

    def __iter__(self) -> Iterator[Any]:
        return self._rows

    def fetchone(self) -> Any:
        """Return the next row; None after the last."""
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[Any]:
        return list(itertools.islice(self._rows, size))

    def fetchall(self) -> list[Any]:
        return list(self._rows)


class _File:
    """A file that SQLite has open."""

    def __init__(self, disk: SimulatedDisk, handle: Handle, *, syncs_name: bool) -> None:
        self._disk, self._handle, self._syncs_name = disk, handle, syncs_name

    # SQLite prescribes the names of these methods.
    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        _expect(self._handle.alive)
        return bytes(self._handle.inode.cached[offset : offset + amount])

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        # Faster than `_io`: a schedule has hundreds of writes.
        try:
            self._disk.write(self._handle, bytes(data), offset)
        except (Crashed, OSError) as error:
            raise _as_sqlite(error, apsw.SQLITE_IOERR_WRITE) from None

    def xTruncate(self, size: int) -> None:  # noqa: N802
        with _io(apsw.SQLITE_IOERR_TRUNCATE):
            self._disk.truncate(self._handle, size)

    def xSync(self, _flags: int) -> None:  # noqa: N802
        with _io(apsw.SQLITE_IOERR_FSYNC):
            self._disk.sync(self._handle)
        if self._syncs_name:
            # SQLite ignores errors of this sync.
            with contextlib.suppress(Crashed, OSError):
                self._disk.sync_directory(self._handle.path.rpartition("/")[0])
            self._syncs_name = False

    def xFileSize(self) -> int:  # noqa: N802
        _expect(self._handle.alive)
        return len(self._handle.inode.cached)

    def xFileControl(self, _operation: int, _pointer: int) -> bool:  # noqa: N802
        return False

    # The owner's lock allows only one connection, so SQLite's locks have nothing to do.
    def xLock(self, level: int) -> None:  # noqa: ARG002, N802
        _expect(self._handle.alive)

    def xUnlock(self, level: int) -> None:  # noqa: N802
        """Do nothing."""

    def xCheckReservedLock(self) -> bool:  # noqa: N802
        return False

    def xSectorSize(self) -> int:  # noqa: N802
        return 4096

    def xDeviceCharacteristics(self) -> int:  # noqa: N802
        return int(apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE)

    def xClose(self) -> None:  # noqa: N802
        self._disk.close(self._handle)


class _SharedFile(_File, apsw.VFSFile):
    """A database file whose connections share memory.

    SQLite's own file object below it provides the locks and the memory.
    """

    def __init__(self, disk: SimulatedDisk, handle: Handle) -> None:
        _File.__init__(self, disk, handle, syncs_name=False)
        assert disk.shared_memory is not None
        place = disk.shared_memory / f"{_name_of(disk)}-{id(handle.inode):x}"
        apsw.VFSFile.__init__(self, "unix", str(place), [_SHARED_FLAGS, 0])

    def xLock(self, level: int) -> None:  # noqa: N802
        apsw.VFSFile.xLock(self, level)

    def xUnlock(self, level: int) -> None:  # noqa: N802
        apsw.VFSFile.xUnlock(self, level)

    def xCheckReservedLock(self) -> bool:  # noqa: N802
        return apsw.VFSFile.xCheckReservedLock(self)

    def xClose(self) -> None:  # noqa: N802
        _File.xClose(self)
        apsw.VFSFile.xClose(self)


class _Vfs(apsw.VFS):
    """All simulated disks; the first part of a path names the disk."""

    def __init__(self) -> None:
        super().__init__(_NAME, base="")

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        return name

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> Any:  # noqa: N802
        assert isinstance(name, (str, apsw.URIFilename)), "temporary files are kept in memory"
        text = name if isinstance(name, str) else name.filename()
        disk, path = _place(text)
        create = bool(flags[0] & apsw.SQLITE_OPEN_CREATE)
        flags[1] = flags[0]
        with _io(apsw.SQLITE_CANTOPEN):
            handle = disk.open(
                path, create=create, other_process=text.split("/", 2)[1].endswith(_OTHER_PROCESS)
            )
            if disk.shared_memory is not None and flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
                return _SharedFile(disk, handle)
            return _File(disk, handle, syncs_name=create and bool(flags[0] & _NEW_NAMES))

    def xAccess(self, name: str, _flags: int) -> bool:  # noqa: N802
        disk, path = _place(name)
        return disk.find(path) is not None

    def xDelete(self, name: str, syncdir: bool) -> None:  # noqa: FBT001, N802
        disk, path = _place(name)
        with _io(apsw.SQLITE_IOERR_DELETE):
            disk.remove(path)
            if syncdir:
                disk.sync_directory(path.rpartition("/")[0])


def _vfs() -> str:
    # A VFS is registered with SQLite once for each process.
    global _registered  # noqa: PLW0603
    if _registered is None:
        _registered = _Vfs()
    return _NAME


_registered: _Vfs | None = None


def _name_of(disk: SimulatedDisk) -> str:
    for name, known in _DISKS.items():
        if known is disk:
            return name
    name = str(next(_numbers))
    _DISKS[name] = disk
    return name


def _place(name: str) -> tuple[SimulatedDisk, str]:
    _, disk, path = name.split("/", 2)
    return _DISKS[disk.removesuffix(_OTHER_PROCESS)], f"/{path}"


@contextlib.contextmanager
def _io(code: int) -> Iterator[None]:
    try:
        yield
    except (Crashed, OSError) as error:
        raise _as_sqlite(error, code) from None


def _as_sqlite(error: BaseException, code: int) -> apsw.Error:
    """Translate an error of the disk as SQLite's own layer for Unix would."""
    if isinstance(error, Crashed):
        # `SimulatedConnection` then raises `Crashed`.
        return _io_error(apsw.SQLITE_IOERR)
    if (
        isinstance(error, OSError)
        and error.errno == errno.ENOSPC
        and code == apsw.SQLITE_IOERR_WRITE
    ):
        return _io_error(apsw.SQLITE_FULL)
    return _io_error(code)


def _io_error(code: int) -> apsw.Error:
    kind: Any = {apsw.SQLITE_CANTOPEN: apsw.CantOpenError, apsw.SQLITE_FULL: apsw.FullError}.get(
        code, apsw.IOError
    )
    error = kind(_TEXTS.get(code, "disk I/O error"))
    error.extendedresult = code
    return cast("apsw.Error", error)


def _expect(alive: bool) -> None:  # noqa: FBT001
    if not alive:
        raise _io_error(apsw.SQLITE_IOERR)


def _translated(error: apsw.Error) -> Exception:
    code = int(getattr(error, "extendedresult", 0) or apsw.SQLITE_ERROR)
    return sqlite_error(code, type(error).__name__, str(error))
