"""A disk with a page cache that loses unsynced data on power loss, fills up and fails on demand.

- A write goes to the page cache. A sync of the file makes its writes durable.
- A loss of power keeps durable data and any subset of the unsynced writes. A sector of 512 bytes is
  written whole, but a write of several sectors may be cut between sectors. The last write that
  reaches the disk may be cut at any byte.
- A created, renamed or removed name is durable after a sync of its directory; before that, a loss
  of power may undo any subset of these changes.
- The page cache survives the death of a process.
- A failed sync marks the pages clean. A later sync therefore succeeds, but a loss of power still
  loses those pages.

All random choices follow from the seed, and no time passes.
"""

from __future__ import annotations

import contextlib
import errno
import os
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final, Literal, NamedTuple, Protocol, Self, cast

Operation = Literal["write", "sync", "truncate", "create", "rename", "remove", "sync_directory"]
SECTOR: Final = 512
# The fraction of the surviving unsynced writes that are torn by a power loss.
_TORN_SHARE: Final = 0.3
# A path and the file that it refers to after the change.
_Link = tuple[str, "Inode | None"]


class Crashed(BaseException):
    """The simulated process that is running has been killed.

    This class does not derive from `Exception`, so that no `except` clause in the product catches
    it.
    """


class Resource(Protocol):
    """Something that a process has open. The device closes it when the process is killed."""

    path: str
    # Whether the resource belongs to a process other than the database's owner.
    other_process: bool

    def kill(self) -> None: ...


class Device:
    """One disk, its page cache, and one simulated process for each database on the disk.

    Attributes:
        on_point: a callback that gets the path and the operation before each change. The callback
            may call `power_loss` or `process_kill`, which raises `Crashed` in the running code.
        capacity: the size of the disk in bytes. It may be changed at any time.
        used: the number of bytes in use.
        error_when_full: the errno of a full disk. Use ENOSPC, or EDQUOT to simulate a quota.
        crashes: how often each kind of crash has happened, by name.
        shared_memory: a real directory for the memory that SQLite's connections share. `reader`
            needs this directory.
    """

    def __init__(self, seed: int | str = 0, *, capacity: int | None = None) -> None:
        self.seed = seed
        self.on_point: Callable[[str, Operation], None] | None = None
        self.capacity = capacity
        self.error_when_full = errno.ENOSPC
        self.crashes: Counter[str] = Counter()
        self.resources: list[Resource] = []
        self.shared_memory: Path | None = None
        self._random = random.Random(f"disk/{seed}")
        self._names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        # Each element is one change; a rename changes two names.
        self._unsynced_names: list[tuple[_Link, ...]] = []
        self._faults: dict[str, list[_Fault]] = {}
        # Tells whether the latest kill has hit the process that owns a path.
        self._last_killed: Callable[[str], bool] | None = None
        self.used = 0
        self._number = 0

    def fork(self, seed: int | str) -> Self:
        """Return a cheap copy of the disk in which all current contents are durable."""
        other: Device = type(self)(seed, capacity=self.capacity)
        for path, inode in self._names.items():
            copy = Inode(bytes(inode.cached))
            copy.reserved = inode.reserved
            other._names[path] = other._durable_names[path] = copy
        other.used = self.used
        return cast("Self", other)

    def power_loss(self) -> None:
        """Kill every process, and lose a random part of the unsynced data."""
        self.crashes["power_loss"] += 1
        self._kill(lambda _: True, other_process=True)
        share = self._random.choice((0.0, 0.25, 0.5, 0.75, 1.0))
        for named in self._unsynced_names:
            if self._random.random() < share:
                _set_names(self._durable_names, named)
        self._unsynced_names.clear()
        for inode in dict.fromkeys((*self._names.values(), *self._durable_names.values())):
            inode.lose_unsynced(self._random, share)
        self._names = dict(self._durable_names)
        self.used = sum(inode.size for inode in self._names.values())

    def process_kill(self, database: Path) -> None:
        """Kill the process that owns a database. The process's writes stay in the page cache."""
        self.crashes["process_kill"] += 1
        self._kill(lambda path: _belongs(path, str(database)), other_process=False)

    def drop_clean_pages(self) -> None:
        """Drop clean pages from the page cache, including those that a failed sync marked clean."""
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
            operation: the kind of operation that fails.
            error: the errno with which it fails.
            path: only files whose path ends with this suffix are affected.
            after: how many operations succeed first.
            times: how many operations fail after that.
            applied: whether the disk performs the operations despite the error; None chooses at
                random. After a failed sync, a later sync does not write the remaining pages either.
        """
        self._faults.setdefault(operation, []).append(_Fault(error, path, after, times, applied))

    def heal(self) -> None:
        """Remove all requested failures; a full disk stays full."""
        self._faults.clear()

    def find(self, path: str) -> Inode | None:
        return self._names.get(path)

    def existing(self, path: str) -> Inode:
        if path not in self._names:
            raise _os_error(errno.ENOENT, path)
        return self._names[path]

    def contents(self) -> dict[str, bytes]:
        """Return the contents of every file, by path."""
        return {path: bytes(inode.cached) for path, inode in self._names.items()}

    def store(self, path: str, content: bytes) -> None:
        """Replace a file durably, to simulate tampering."""
        self._names[path] = self._durable_names[path] = Inode(content)
        self._unsynced_names = [named for named in self._unsynced_names if path not in dict(named)]
        self.used = sum(inode.size for inode in self._names.values())

    def copy_of(self, paths: Iterable[str]) -> Device:
        """Return a disk with the present contents of some files."""
        other = Device()
        for path in self._names.keys() & paths:
            other.store(path, bytes(self._names[path].cached))
        return other

    def open(self, path: str, *, create: bool = False, other_process: bool = False) -> FileHandle:
        """Open a file as the owner of its database, or as another process."""
        if create and path not in self._names:
            self._change_names("create", path, (path, Inode()))
        handle = FileHandle(path, self.existing(path), other_process)
        self.resources.append(handle)
        return handle

    def close(self, handle: Resource) -> None:
        """Close a file or release a lock."""
        handle.kill()
        if handle in self.resources:
            self.resources.remove(handle)

    def write(self, handle: FileHandle, data: bytes, offset: int) -> None:
        """Write to the page cache."""
        self._change(handle, "write", DiskChange(offset, data), offset + len(data))

    def truncate(self, handle: FileHandle, size: int) -> None:
        """Truncate or extend a file."""
        self._change(handle, "truncate", DiskChange(size, None), size)

    def allocate(self, handle: FileHandle, size: int) -> None:
        """Reserve space for a file."""
        self._maybe_crash(handle, "write")
        self._take(max(size - handle.inode.size, 0))
        handle.inode.reserved = max(handle.inode.reserved, size)

    def sync(self, handle: FileHandle) -> None:
        """Make a file's writes durable."""
        self._maybe_crash(handle, "sync")
        inode = handle.inode
        fault = self._consume_fault("sync", handle.path)
        if fault is None:
            inode.sync()
            return
        # Always draw, so that `applied` does not shift the seed's later choices.
        share = self._random.random()
        if fault.applied is not None:
            share = 1.0 if fault.applied else 0.0
        inode.sync_part(self._random, share)
        raise _os_error(fault.error, handle.path)

    def rename(self, source: str, target: str) -> None:
        """Rename a file, replacing any other of that name."""
        linked = target, self.existing(source)
        unlinked = source, None
        self._change_names("rename", target, linked, unlinked)

    def remove(self, path: str) -> None:
        """Remove a file, if it exists."""
        if path in self._names:
            self._change_names("remove", path, (path, None))

    def sync_directory(self, directory: str) -> None:
        """Make the names in a directory durable."""
        with self._name_operation("sync_directory", directory):
            kept = []
            for named in self._unsynced_names:
                if any(path.rpartition("/")[0] == directory for path, _ in named):
                    _set_names(self._durable_names, named)
                else:
                    kept.append(named)
            self._unsynced_names = kept

    def lock(self, path: str) -> FileHandle:
        """Take a lock. Like the production lock, this kills the previous holder."""
        if any(handle.path == path for handle in self.resources):
            self.process_kill(Path(path.removesuffix(".lock")))
        handle = FileHandle(path, Inode())
        self.resources.append(handle)
        return handle

    def number(self) -> int:
        """Return the next number of a sequence that starts at 1."""
        self._number += 1
        return self._number

    def _change(
        self, handle: FileHandle, operation: Operation, change: DiskChange, size: int
    ) -> None:
        self._maybe_crash(handle, operation)
        fault = self._consume_fault(operation, handle.path) if self._faults else None
        is_applied = True if fault is None else fault.applied
        if is_applied is None:
            is_applied = bool(self._random.getrandbits(1))
        if is_applied:
            inode = handle.inode
            before = inode.size
            if size > before:
                self._take(size - before)
            inode.change(change)
            if operation == "truncate":
                inode.reserved = min(inode.reserved, size)
                self.used -= max(before - inode.size, 0)
        if fault is not None:
            raise _os_error(fault.error, handle.path)

    def _change_names(self, operation: Operation, at: str, *named: _Link) -> None:
        with self._name_operation(operation, at):
            _set_names(self._names, named)
            self._unsynced_names.append(named)
            self.used = sum(inode.size for inode in self._names.values())

    @contextlib.contextmanager
    def _name_operation(self, operation: Operation, path: str) -> Iterator[None]:
        """Inject a crash or a failure into a directory change.

        A crash happens before the change. A failed change may or may not be applied.

        The affected process is the file's owner. A directory has no known owner, so the kill of any
        process counts as a crash of its owner.
        """
        self._last_killed = None
        if self.on_point is not None:
            self.on_point(path, operation)
        is_victim = self._last_killed
        if is_victim is not None and (operation == "sync_directory" or is_victim(path)):
            raise Crashed
        fault = self._consume_fault(operation, path)
        if fault is not None and not fault.applied:
            raise _os_error(fault.error, path)
        yield
        if fault is not None:
            raise _os_error(fault.error, path)

    def _take(self, grown: int) -> None:
        if self.capacity is not None and self.used + grown > self.capacity:
            self.crashes["disk_full"] += 1
            raise OSError(self.error_when_full, os.strerror(self.error_when_full))
        self.used += grown

    def _maybe_crash(self, handle: FileHandle, operation: Operation) -> None:
        if handle.alive and self.on_point is not None:
            self.on_point(handle.path, operation)
        if not handle.alive:
            raise Crashed

    def _consume_fault(self, operation: Operation, path: str) -> _Fault | None:
        """Count an operation against the requested failures, and return the one that is due."""
        for fault in self._faults.get(operation, ()):
            if not path.endswith(fault.path) or not fault.times:
                continue
            if fault.after:
                fault.after -= 1
                continue
            fault.times -= 1
            self.crashes[f"{operation}_{errno.errorcode[fault.error]}"] += 1
            return fault
        return None

    def _kill(self, chosen: Callable[[str], bool], *, other_process: bool) -> None:
        self._last_killed = chosen
        # Close files first, so that a connection cannot write anything when it closes.
        for resource in sorted(self.resources, key=lambda held: not isinstance(held, FileHandle)):
            if chosen(resource.path) and (other_process or not resource.other_process):
                self.close(resource)


@dataclass(slots=True)
class _Fault:
    """A requested failure; see `Device.fail`."""

    error: int
    path: str
    after: int
    times: int
    applied: bool | None


def _os_error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)


def _set_names(names: dict[str, Inode], named: tuple[_Link, ...]) -> None:
    for path, inode in named:
        if inode is None:
            names.pop(path, None)
        else:
            names[path] = inode


def _belongs(path: str, database: str) -> bool:
    """Return whether a file is a database or a companion such as its write-ahead log or lock."""
    return path == database or path.startswith((f"{database}-", f"{database}."))


class DiskChange(NamedTuple):
    """An unsynced write, or, if there is no data, a resize of the file to `offset` bytes."""

    offset: int
    data: bytes | None


class Inode:
    """The contents of one file."""

    __slots__ = ("cached", "durable", "reserved", "unsynced")

    def __init__(self, content: bytes = b"") -> None:
        self.cached: bytes | bytearray = content
        # The durable contents are shared with forks of the disk until they change.
        self.durable: bytes | bytearray = content
        self.unsynced: list[DiskChange] = []
        self.reserved = 0

    @property
    def size(self) -> int:
        """The space that the file occupies, in bytes."""
        return max(len(self.cached), self.reserved)

    def change(self, change: DiskChange) -> None:
        self.cached = applied(self.cached, change)
        self.unsynced.append(change)

    def sync(self) -> None:
        for change in self.unsynced:
            self.durable = applied(self.durable, change)
        self.unsynced.clear()

    def sync_part(self, random: Random, share: float) -> None:
        """Simulate a failed sync: some writes become durable, and the rest are never written."""
        for change in self.unsynced:
            if random.random() < share:
                self.durable = applied(self.durable, change)
        self.unsynced.clear()

    def drop_clean(self) -> None:
        """Drop the clean pages from the page cache, so that they are read from the disk again."""
        self.cached = bytes(self.durable)
        for change in self.unsynced:
            self.cached = applied(self.cached, change)

    def lose_unsynced(self, random: Random, share: float) -> None:
        """Simulate a power loss, which keeps durable data and a random part of the rest."""
        kept = [change for change in self.unsynced if random.random() < share]
        for index, change in enumerate(kept):
            if change.data is not None and random.random() < _TORN_SHARE:
                cut = random.randrange(len(change.data) + 1)
                # Only the last write may be cut within a sector.
                if index < len(kept) - 1:
                    sector_start = (change.offset + cut) // SECTOR * SECTOR
                    cut = max(sector_start - change.offset, 0)
                kept[index] = DiskChange(change.offset, change.data[:cut])
        for change in kept:
            self.durable = applied(self.durable, change)
        self.unsynced.clear()
        self.cached = bytes(self.durable)


@dataclass(slots=True, eq=False)
class FileHandle:
    """An open file of a process, or its lock."""

    path: str
    inode: Inode
    other_process: bool = False
    alive: bool = True

    def kill(self) -> None:
        self.alive = False


def applied(content: bytes | bytearray, change: DiskChange) -> bytearray:
    """Return the content after a change; a bytearray is changed in place."""
    changed = content if isinstance(content, bytearray) else bytearray(content)
    changed.extend(bytes(max(change.offset - len(changed), 0)))
    if change.data is None:
        del changed[change.offset :]
    else:
        changed[change.offset : change.offset + len(change.data)] = change.data
    return changed
