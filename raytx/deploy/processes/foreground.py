"""Ties a supervisor to `raytx up --foreground`, so that a service manager controls them as one."""

import ctypes
import os
import signal
from contextlib import suppress

from raytx.deploy.processes.child_process import Child
from raytx.deploy.processes.output_relay import OutputRelay

# See prctl(2).
_PR_SET_PDEATHSIG = 1


class Foreground:
    """Passes stop signals on to a supervisor, including a SIGTERM that came before it existed.

    `output` writes this command's stderr until `close`.
    """

    def __init__(self, *, logs_json: bool = False) -> None:
        self.must_stop = False
        self.output = OutputRelay(as_json=logs_json)
        self._supervisor: Child | None = None
        signal.signal(signal.SIGTERM, self._stop)

    def adopt(self, supervisor: Child) -> None:
        self._supervisor = supervisor
        if self.must_stop:
            self._stop()

    def close(self) -> None:
        self.output.close()

    @property
    def has_exited_cleanly(self) -> bool:
        return self._supervisor is not None and self._supervisor.returncode == 0

    def wait(self) -> int:
        """Wait until the supervisor exits, and return the exit code for this process."""
        supervisor = self._supervisor
        if supervisor is None:
            return 0
        # Until now, Ctrl-C has interrupted the start.
        signal.signal(signal.SIGINT, self._stop)
        while supervisor.poll() is None:
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
            # The first process of a container inherits every orphan.
            if ended is not None and ended.si_pid != supervisor.pid:
                os.waitpid(ended.si_pid, 0)
        status = supervisor.returncode
        if self.must_stop and status == -signal.SIGTERM:
            return 0
        # As in a shell, a process that a signal has killed yields 128 plus its number.
        return status if status >= 0 else 128 - status

    def _stop(self, *_: object) -> None:
        self.must_stop = True
        # `terminate` might reap the supervisor, and `wait` would then miss its exit.
        if self._supervisor is not None and self._supervisor.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self._supervisor.pid, signal.SIGTERM)


def die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when its parent exits, even after an exec.

    A clean stop would keep the data locked for seconds, while the service manager restarts at once.
    """
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != parent:
        os.kill(os.getpid(), signal.SIGKILL)
