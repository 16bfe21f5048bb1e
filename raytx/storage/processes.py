"""Identifies, signals and waits for processes without being misled by reused pids."""

import ctypes
import errno
import os
import select
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress

import msgspec

from raytx.patience import stretched
from raytx.storage.system import HAS_PROC, boot_id, pid_namespace, state_and_start

# Python wraps these system calls only if it was built with recent kernel headers, and conda-forge's
# builds were not. The numbers are the same on x86-64 and Arm.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_LIBC = ctypes.CDLL(None, use_errno=True)


class ProcessId(msgspec.Struct, frozen=True):
    """A pid with its boot, pid namespace and start time (clock ticks after boot).

    It is stored in lock files and in `deployment.json`.
    """

    boot: str
    namespace: str
    pid: int
    started: int

    @property
    def is_exact(self) -> bool:
        """Whether a later process with the same pid would be recognised, which needs /proc."""
        return HAS_PROC and bool(self.namespace)


def this_process() -> ProcessId:
    _, started = state_and_start(os.getpid())
    return ProcessId(boot_id(), pid_namespace(), os.getpid(), started)


def identify(pid: int) -> ProcessId | None:
    """Return the process that now has this pid, or None if the pid is unused or a zombie's."""
    state, started = state_and_start(pid)
    return None if state in "ZX" else ProcessId(boot_id(), pid_namespace(), pid, started)


def is_alive(process: ProcessId) -> bool:
    """Whether this exact process is still running; a zombie counts as dead."""
    return identify(process.pid) == process


def is_local(process: ProcessId) -> bool:
    """Whether a process belongs to this boot and pid namespace, so that it can be checked here."""
    return (process.boot, process.namespace) == (boot_id(), pid_namespace())


def ask_to_end(process: ProcessId, wait_s: float) -> bool:
    """Send SIGTERM to this exact process, and return whether it exits in time."""
    return wait_for_exit(process, stretched(wait_s), send=signal.SIGTERM)


def wait_for_exit(
    process: ProcessId,
    wait_s: float,
    *,
    send: signal.Signals | None = None,
    still: Callable[[], bool] = lambda: True,
) -> bool:
    """Return whether this exact process exits in time, after an optional signal.

    `still` is called just before the signal is sent. If it returns False, no signal is sent.
    A process whose identity is not exact is neither signalled nor waited for.
    """
    if not HAS_PROC:
        return not is_alive(process)
    with suppress(ProcessLookupError), ExitStack() as stack:
        pidfd = open_pidfd(process.pid)
        stack.callback(os.close, pidfd)
        # Check the process's identity after opening the descriptor, because the descriptor keeps
        # referring to the same process even if the pid is reused.
        if is_local(process) and state_and_start(process.pid)[1] == process.started:
            if not still():
                return False
            if send is not None:
                _system_call(_PIDFD_SEND_SIGNAL, pidfd, send, 0, 0)
            return bool(wait_for_end([pidfd], wait_s))
    return True


def end_process(
    process: ProcessId, wait_s: float, *, still: Callable[[], bool] = lambda: True
) -> bool:
    """Like `wait_for_exit` with SIGKILL; False for a process that cannot be checked from here."""
    with suppress(PermissionError):
        return (
            process.is_exact
            and is_local(process)
            and wait_for_exit(process, wait_s, send=signal.SIGKILL, still=still)
        )
    return False


def end_all(processes: Iterable[ProcessId], wait_s: float = 5.0) -> list[ProcessId]:
    """Send SIGKILL to these exact processes, except the caller; return any survivors."""
    end_s = time.monotonic() + stretched(wait_s)
    others = [process for process in processes if process.pid != os.getpid() and is_alive(process)]
    return [
        process
        for process in others
        if not end_process(process, end_s - time.monotonic()) and is_alive(process)
    ]


def open_pidfd(pid: int) -> int:
    """Open a descriptor that names one process, and becomes readable when that process exits.

    Raises:
        ProcessLookupError: there is no such process.
    """
    try:
        return _system_call(_PIDFD_OPEN, pid, 0)
    except OSError as error:
        # These codes mean that a thread has taken over the pid.
        if error.errno in (errno.ENOENT, errno.EINVAL):
            raise ProcessLookupError(pid) from error
        raise


def wait_for_end(pidfds: Iterable[int], wait_s: float | None = None) -> list[int]:
    """Wait until one of the processes exits; return the ready descriptors, or [] on timeout."""
    # Use poll, because select(2) does not accept descriptors above 1,023.
    poll = select.poll()
    for pidfd in pidfds:
        poll.register(pidfd, select.POLLIN)
    return [pidfd for pidfd, _ in poll.poll(None if wait_s is None else max(wait_s, 0) * 1_000)]


def _system_call(number: int, *arguments: int) -> int:
    result: int = _LIBC.syscall(*map(ctypes.c_long, (number, *arguments)))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
