"""Everything that raytx does differently on Linux and on other systems, such as macOS.

A deployment on Ray needs Linux and its /proc. The in-process mode, the tests of an app and the
commands that read data use only POSIX and the fallbacks in this module.

On macOS, a sync uses `F_FULLFSYNC`, which is durable but much slower than `fsync`.
"""

import ctypes
import errno
import fcntl
import os
import socket
import stat
import struct
import sys
import tempfile
import time
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from raytx.errors import config_error
from raytx.extras import install_module

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
# The pid, uid and gid returned by SO_PEERCRED; see unix(7).
_CREDENTIALS = struct.Struct("3i")
# Linux's `struct flock`; see fcntl(2).
_LOCK = struct.Struct("hhqqi4x")
# macOS allows 103 bytes in the path of a socket, of which the file's name takes up to 41.
_SOCKET_DIRECTORY_BYTES_MAX = 62
_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)
_ZEROS = bytes(1 << 20)


def _has_proc() -> bool:
    with suppress(OSError):
        return sys.platform == "linux" and bool(_BOOT_ID.read_bytes())
    return False


# A Linux sandbox that denies /proc is treated like any other system.
HAS_PROC = _has_proc()


def require_ray_support() -> None:
    """Raise E_CONFIG if this system cannot run a deployment on Ray."""
    if not HAS_PROC:
        raise config_error(
            "a deployment on Ray needs Linux with access to /proc: on this system, run the "
            "deployment in your own process with `connect(..., in_process=True)`, "
            "RAYTX_IN_PROCESS=1 or --in-process"
        )
    if not has_ray():
        raise config_error(
            "a deployment on Ray cannot start, because Ray is not installed. Either run it without "
            "Ray, in one process: use `raytx up --in-process`, another command's --in-process, or "
            f"`connect(..., in_process=True)`. Or install Ray: {install_module('ray')}"
        )


def has_ray() -> bool:
    return "ray" in sys.modules or find_spec("ray") is not None


def boot_id() -> str:
    """Return the kernel's id of this boot, or the host's name if the kernel has no such id."""
    if HAS_PROC:
        return _BOOT_ID.read_text(encoding="ascii").strip()
    found = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(63)
    with suppress(AttributeError):
        read = ctypes.CDLL(None).sysctlbyname
        if read(b"kern.bootsessionuuid", found, ctypes.byref(size), None, ctypes.c_size_t(0)) == 0:
            return found.value.decode()
    return os.uname().nodename


def boot_ms() -> int:
    """Return the milliseconds since boot, including suspension; this clock cannot be set."""
    # On macOS, CLOCK_MONOTONIC continues during suspension.
    clock = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    return time.clock_gettime_ns(clock) // 1_000_000


def pid_namespace() -> str:
    """Return this process's pid namespace, or "" on a system without /proc."""
    return str(Path("/proc/self/ns/pid").readlink()) if HAS_PROC else ""


def state_and_start(pid: int) -> tuple[str, int]:
    """Return a process's state and start time (ticks after boot), or "" and 0 if it is gone.

    These are fields 3 and 22 of proc_pid_stat(5). psutil's `create_time` cannot be compared with a
    stored start time. It includes the boot time, which changes when the wall clock is set. Without
    /proc, the start time is therefore always 0, and a reused pid cannot be recognised.
    """
    if not HAS_PROC:
        return "R" if _exists(pid) else "", 0
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return "", 0
    # The command's name, in parentheses, may contain anything.
    fields = text.rpartition(")")[2].split()
    # These are `state` and `starttime`, fields 3 and 22 in proc(5).
    return fields[0], int(fields[19])


def processor_count() -> int:
    """Return the number of processors that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def sync_file(fd: int, *, data_only: bool = False) -> None:
    """Make a file or directory durable. On macOS, fsync leaves the data in the drive's cache.

    `data_only` may omit the file's timestamps, which saves a write to the file system's journal.
    """
    if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(fd, full_sync)
        except OSError as error:
            # Fall back only if the file system lacks the call. After an I/O error, a second sync
            # could report success for data that was lost.
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    flush = getattr(os, "fdatasync", os.fsync) if data_only else os.fsync
    flush(fd)


def allocate(fd: int, size: int) -> None:
    """Reserve disk space for the first `size` bytes of a file."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size)
        return
    end = os.fstat(fd).st_size
    while end < size:
        end += os.pwrite(fd, _ZEROS[: size - end], end)


def keep_read_lock(path: Path, start: int, length: int) -> int | None:
    """Lock bytes of a file until the returned descriptor is closed, or return None outside Linux.

    Unlike an ordinary POSIX lock, this lock survives when another descriptor of the file is closed.
    """
    if sys.platform != "linux" or not hasattr(fcntl, "F_OFD_SETLK"):
        return None
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    # Keep the descriptor even if the file system refuses the lock, because closing the descriptor
    # would release the process's other locks on the file.
    with suppress(OSError):
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _LOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, start, length, 0))
    return fd


@cache
def this_host() -> str:
    """Identify the boot and network namespace, which processes must share to use a Unix socket."""
    return f"{boot_id()}/{Path('/proc/self/ns/net').stat().st_ino if HAS_PROC else ''}"


def socket_path(name: str) -> str:
    """Return the address for a Unix socket with a unique name of 32 characters.

    Linux has abstract addresses, which disappear with the process and are visible only in its
    network namespace. Elsewhere the socket is a file in a private directory. Raises OSError if
    another user controls that directory.
    """
    if HAS_PROC and hasattr(socket, "SO_PEERCRED"):
        return f"\0raytx-{name}"
    directory = _socket_directory()
    for path in directory.iterdir():
        pid = path.name.partition("-")[0]
        if pid.isdigit() and not _exists(int(pid)):
            path.unlink(missing_ok=True)
    return str(directory / f"{os.getpid()}-{name}")


def remove_socket(path: str) -> None:
    if path.startswith("/"):
        Path(path).unlink(missing_ok=True)


def is_same_user(sock: socket.socket) -> bool:
    """Return whether a Unix socket's peer is this user or root; TCP peers cannot be checked.

    Without SO_PEERCRED, the socket's private directory keeps other users out.
    """
    if sock.family != socket.AF_UNIX or not hasattr(socket, "SO_PEERCRED"):
        return True
    _, uid, _ = _CREDENTIALS.unpack(
        sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    )
    return uid in (os.geteuid(), 0)


def set_tcp_options(sock: socket.socket, **options: int) -> None:
    """Set those TCP options, named as in tcp(7), that this system has."""
    for name, value in options.items():
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _socket_directory() -> Path:
    directory = Path(tempfile.gettempdir(), f"raytx-{os.geteuid()}")
    if len(os.fsencode(directory)) > _SOCKET_DIRECTORY_BYTES_MAX:
        directory = Path("/tmp", directory.name)  # noqa: S108 - its owner is checked below
    directory.mkdir(mode=0o700, exist_ok=True)
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077:
        raise PermissionError(f"{directory} is not a private directory of this user: remove it")
    return directory


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError, PermissionError:
        # The processes that raytx looks for all belong to this user.
        return False
    return True


def state_folder() -> Path:
    """Return raytx's folder for this user; raises RuntimeError without a home directory."""
    return Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state").expanduser() / "raytx"
