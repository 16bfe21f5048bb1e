"""The lock file that gives a database one owner: an flock, and a record of its holder.

The kernel frees the flock when its holder exits. The record is only used to kill a holder that is
still alive. This is needed because Ray can start an actor's successor while the old process is
still running behind a stopped raylet, and the successor must not wait forever. The successor kills
the recorded holder only if the boot id, pid namespace and start time prove that the pid still
refers to the holder.

A holder removes its record before it releases the lock, so a recorded process either holds the lock
or is dead.
"""

import contextlib
import fcntl
import os
import time
from pathlib import Path

import msgspec

from raytx.lending.concurrency.forks import after_fork
from raytx.patience import stretched
from raytx.storage.processes import ProcessId, end_process, this_process
from raytx.storage.system import boot_id

ACQUIRE_S_MAX = 10.0
# `raytx dev` locks this file of its data directory.
DEV_LOCK = "dev.lock"
_RECORD_BYTES = 512
_UNRECORDED = "an unidentified process"
# The polling interval, and how long to wait for a holder to release the lock before killing the
# holder.
_POLL_S = 0.02
# The descriptors of the locks that this process holds.
_HELD: set[int] = set()


class LockedError(Exception):
    """The lock is held by a process that could not be killed; the message names the process."""


class OwnerLock:
    """An exclusive lock on a file (created 0600), held until `release` or process exit.

    Raises `LockedError` if the lock is held by a process that cannot be killed from here.
    """

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            self._acquire(path)
            # Overwrite the record in place, which works even on a full disk.
            os.pwrite(self._fd, msgspec.json.encode(this_process()).ljust(_RECORD_BYTES), 0)
        except BaseException:
            os.close(self._fd)
            raise
        _HELD.add(self._fd)

    def release(self) -> None:
        """Remove the holder record, so no successor kills this process, and release the lock."""
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, 0)
        _HELD.discard(self._fd)
        os.close(self._fd)

    def _acquire(self, path: Path) -> None:
        end_s = time.monotonic() + stretched(ACQUIRE_S_MAX)
        seen: ProcessId | None = None
        while not try_lock(self._fd):
            holder = read_holder(self._fd)
            if holder == this_process():
                raise LockedError(f"{path} is already held by this process")
            if time.monotonic() > end_s:
                who = f"process {holder.pid} (boot {holder.boot})" if holder else _UNRECORDED
                raise LockedError(f"{path} is held by {who}")
            if holder is not None and holder == seen and self._end(holder, end_s):
                seen = None
                continue
            seen = holder
            time.sleep(_POLL_S)

    def _end(self, holder: ProcessId, end_s: float) -> bool:
        return end_process(
            holder, end_s - time.monotonic(), still=lambda: read_holder(self._fd) == holder
        )


def locked_elsewhere(path: Path) -> ProcessId | None:
    """Return the process on another machine that holds a lock file, or None if there is none."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        holder = read_holder(file.fileno())
        if holder and holder.boot != boot_id() and not try_lock(file.fileno(), fcntl.LOCK_SH):
            return holder
    return None


def is_locked(path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
        return not try_lock(file.fileno(), fcntl.LOCK_SH)
    return False


def is_in_development(data: Path) -> bool:
    """Whether `raytx dev` is running on a data directory."""
    with contextlib.suppress(OSError):
        return is_locked(data / DEV_LOCK)
    return False


def try_lock(fd: int, mode: int = fcntl.LOCK_EX) -> bool:
    """Take an flock; return False if another process holds it."""
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def read_holder(fd: int) -> ProcessId | None:
    try:
        return msgspec.json.decode(os.pread(fd, 4096, 0), type=ProcessId)
    except msgspec.DecodeError:
        return None


def _leave_to_parent() -> None:
    """After a fork, drop the child's copies of the locks, which would outlast the parent's."""
    nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    while _HELD:
        os.dup2(nothing, _HELD.pop(), inheritable=False)
    os.close(nothing)


after_fork(_leave_to_parent)
