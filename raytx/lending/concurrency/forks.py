"""Resets the state of a process after a fork, even after one that has skipped Python's hooks.

uWSGI forks its workers from C. Such a child has a new process id, and is otherwise unchanged.
"""

import ctypes
import os
import threading
from collections.abc import Callable
from typing import Final


class _Forks:
    def __init__(self) -> None:
        self.late_hooks: list[Callable[[], object]] = []
        self.begin()

    def begin(self) -> None:
        self.pid = os.getpid()
        self.lock = threading.RLock()
        self.is_resetting = False


_FORKS: Final = _Forks()


def after_fork(hook: Callable[[], object]) -> None:
    """Call `hook` in a child process, at the fork or else in `notice_fork`."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=hook)
    after_silent_fork(hook)


def after_silent_fork(hook: Callable[[], object]) -> None:
    """Call `hook` in a child process only if Python's hooks did not run."""
    _FORKS.late_hooks.append(hook)


def notice_fork() -> None:
    """Call this before using anything that a parent process may have made."""
    pid = os.getpid()
    if pid == _FORKS.pid:
        return
    with _FORKS.lock:
        if pid == _FORKS.pid or _FORKS.is_resetting:
            return
        _FORKS.is_resetting = True
        try:
            for hook in _FORKS.late_hooks:
                hook()
        finally:
            _FORKS.is_resetting = False
            # Set the id last, so that the child's other threads wait at the lock until now.
            _FORKS.pid = pid


def _keep_inherited_threads() -> None:
    """Python detaches a thread when it frees its object, but a new thread may have that id now."""
    for thread in list(threading._dangling):  # type: ignore[attr-defined]  # noqa: SLF001 - the only list with ended threads
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(thread))


after_silent_fork(_keep_inherited_threads)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_FORKS.begin)
