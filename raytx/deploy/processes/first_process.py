"""Keeps `raytx up --in-process` from running as the first process of a container.

That process inherits every orphan, and the kernel shields it from the signal with which the
watchdog ends stuck code. The command therefore goes on in a child, while the first process runs
this file as a script. It imports nothing from raytx, so that it needs little memory.
"""

import os
import signal
import sys
from typing import Final, NoReturn

_AWAITED: Final = {signal.SIGTERM, signal.SIGINT, signal.SIGCHLD}


def leave_first_process() -> None:
    """Return in a process whose pid is not 1. Call this before any thread is started."""
    if os.getpid() != 1:
        return
    # The signals stay blocked across the exec, so none is lost.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    if child := os.fork():
        os.execv(sys.executable, [sys.executable, "-I", "-S", __file__, str(child)])  # noqa: S606 - this file
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _watch(child: int) -> NoReturn:
    """Pass stop signals on to the child, reap all processes, and exit as the child does."""
    while True:
        ended, status = os.waitpid(-1, os.WNOHANG)
        if ended == child:
            code = os.waitstatus_to_exitcode(status)
            # As in a shell, a process that a signal has killed yields 128 plus its number.
            sys.exit(code if code >= 0 else 128 - code)
        if not ended and (number := signal.sigwait(_AWAITED)) != signal.SIGCHLD:
            os.kill(child, number)


if __name__ == "__main__":
    _watch(int(sys.argv[1]))
