"""The parent of a supervisor that runs in the background: `guardian.py MODE COMMAND... FD`.

Until the supervisor has served, the guardian only forwards stop signals and the exit code. Then:

- with `RESTART`, it replaces a supervisor that crashes, until either receives a stop request;
- with `DETACH`, it exits. The supervisor is then no descendant of the program that started it, and
  survives when Ray kills the children of a worker.

This file imports only the standard library, so the process is small and unlikely to be killed when
memory runs out.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

RESTART = "restart"
DETACH = "detach"
# A supervisor sends this signal to its guardian when it begins to serve.
SERVING_SIGNAL = signal.SIGUSR2
BACKOFF_S_MAX = 30.0
# After serving for this long, a deployment restarts with the shortest delay again.
STABLE_S = 60.0
_STOP_POLL_S = 0.1
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def backoff_s(failures: int) -> float:
    """Return the delay after this many consecutive failures: 1 s, doubling up to the maximum."""
    return min(2.0 ** min(failures - 1, 10), BACKOFF_S_MAX)


class Guardian:
    def __init__(self, mode: str, command: list[str]) -> None:
        self._mode = mode
        self._command = [*command, "--guardian", str(os.getpid())]
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._serving_since_s: float | None = None
        self._must_stop = False

    def run(self, report_fd: int) -> int:
        """Run supervisors until one stops on purpose, and return its exit code."""
        signal.signal(SERVING_SIGNAL, self._note_serving)
        for number in _STOP_SIGNALS:
            signal.signal(number, self._stop)
        status = self._supervise(["--report-fd", str(report_fd)], report_fd)
        failures = 0
        crash = ""
        while status and -status not in _STOP_SIGNALS and not self._must_stop:
            if self._serving_since_s is not None:
                is_stable = time.monotonic() - self._serving_since_s > STABLE_S
                failures = 0 if is_stable else failures
                crash = _describe(status)
            if not crash:
                break
            failures += 1
            self._serving_since_s = None
            status = self._supervise(["--failures", str(failures), "--crash", crash])
            # A supervisor waits before it starts, unless it cannot even be imported.
            if status == 1 and self._serving_since_s is None:
                self._pause(backoff_s(failures))
        if self._must_stop or -status in _STOP_SIGNALS:
            return 0
        # As in a shell, a process that a signal has killed yields 128 plus its number.
        return status if status >= 0 else 128 - status

    def _supervise(self, options: list[str], *files: int) -> int:
        try:
            self._supervisor = subprocess.Popen(  # noqa: S603 - this interpreter, this package
                [*self._command, *options], pass_fds=files, cwd=_working_folder()
            )
        except OSError as error:
            sys.stderr.write(f"raytx: the supervisor cannot be started: {error}\n")
            return 1
        finally:
            for file in files:
                os.close(file)
        if self._must_stop:
            self._supervisor.terminate()
        return self._supervisor.wait()

    def _pause(self, seconds: float) -> None:
        end_s = time.monotonic() + seconds
        while not self._must_stop and time.monotonic() < end_s:
            time.sleep(_STOP_POLL_S)

    def _note_serving(self, *_: object) -> None:
        if self._mode == DETACH:
            os._exit(0)
        self._serving_since_s = time.monotonic()

    def _stop(self, *_: object) -> None:
        self._must_stop = True
        if self._supervisor is not None:
            self._supervisor.terminate()


def _describe(status: int) -> str:
    how = f"was killed by signal {-status}" if status < 0 else f"exited with code {status}"
    return f"the supervisor {how}"


def _working_folder() -> Path:
    try:
        return Path.cwd()
    except FileNotFoundError:
        # A deploy has removed the release's folder; see `leave_deleted_folder`.
        named = Path(os.environ.get("PWD", "/"))
        return named if named.is_dir() else Path("/")


if __name__ == "__main__":
    sys.exit(Guardian(sys.argv[1], sys.argv[2:-1]).run(int(sys.argv[-1])))
