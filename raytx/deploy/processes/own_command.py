"""The output, the child processes and the exit of `raytx up --in-process`."""

import atexit
import faulthandler
import fcntl
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

import psutil

from raytx.deploy.processes.child_process import Reporter
from raytx.deploy.processes.output_relay import OutputRelay
from raytx.errors import RaytxError
from raytx.telemetry.event_log import log_event

# The app's exit handlers may take this long in all.
EXIT_HANDLERS_S_MAX = 4.0
_STDOUT: Final = 1
_STDERR: Final = 2
_PIPE_BYTES: Final = 1024 * 1024

_DEFAULT_HANDLERS: Final[dict[int, Callable[..., object] | signal.Handlers]] = {
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGINT: signal.default_int_handler,
}

# The stop may take this long. The exit handlers and the last output then still fit into 30 s.
STOP_S_MAX = 24.0
EXIT_S_MAX = 5.0
# A terminal and a wrapper script may both pass on the same signal.
IMPATIENCE_S_MIN = 5.0
# A hurried stop may take this long to say what it leaves behind.
_LAST_WORDS_S_MAX: Final = 2.0
_STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})


class OwnCommand(Reporter):
    """Prints the reports that a supervisor in another process would send to the command.

    Until `close`, everything that this process prints goes through `output`, so that a reader who
    stops blocks no handler. With `logs_json`, it becomes an event there.

    Attributes:
        stderr: a descriptor that always leads to the command's real stderr.
        on_serving: called when the deployment serves, or when this replica stands by.
        describe_left: returns what an exit would leave behind now, for a stop that is cut short.
    """

    def __init__(self, print_error: Callable[[RaytxError], None], *, logs_json: bool) -> None:
        super().__init__(None)
        self._print_error = print_error
        self._error: RaytxError | None = None
        self._has_started = False
        self.on_serving: Callable[[], None] = lambda: None
        self.describe_left: Callable[[], list[str]] = list
        self.stderr = os.dup(_STDERR)
        self.output = OutputRelay(as_json=logs_json, output=self.stderr, listens=False)
        self._children = AppChildren()
        self._leaving = threading.Lock()
        self.stop_limit = StopLimit(
            self._leave_overdue, self._leave_hurried, partial(self._exit_at_once, 0)
        )
        # The relay cannot empty the pipe while C code prints without releasing the GIL.
        with suppress(AttributeError, OSError):
            fcntl.fcntl(self.output.pipe, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        for descriptor in (_STDOUT, _STDERR):
            os.dup2(self.output.pipe, descriptor)
        # After a crash in C code, no thread is left to relay the stacks.
        faulthandler.enable(self.stderr)

    def progress(self, text: str) -> None:
        if not self._has_started:
            self.output.note(text)

    def result(self, text: str = "") -> None:  # noqa: ARG002 - a supervisor's result is empty
        if not self._has_started:
            self._has_started = True
            self.on_serving()
            _flush()

    def error(self, error: RaytxError) -> None:
        """Keep the error of a failed start for `leave`. Later ones are only logged."""
        if not self._has_started:
            self._error = self._error or error

    def close(self) -> None:
        _flush()
        for descriptor in (_STDOUT, _STDERR):
            os.dup2(self.stderr, descriptor)
        self.output.close()

    def leave(self, code: int) -> NoReturn:
        """Exit from any thread, without waiting for the threads that run the app's code.

        After a clean stop, the app's exit handlers get to send what they have buffered.
        """
        # The first thread to get here chooses the exit code.
        self._leaving.acquire()
        try:
            if code == 0:
                limit = call_later(EXIT_HANDLERS_S_MAX, partial(self._exit, code))
                atexit._run_exitfuncs()  # noqa: SLF001 - a normal exit would wait for all threads
                limit.cancel()
        finally:
            self._exit(code)

    def _leave_overdue(self) -> None:
        if self._leaving.locked():
            return
        self._log_cut_stop("stop_overdue", "the stop takes too long")
        self.leave(0)

    def _leave_hurried(self) -> NoReturn:
        if not self._leaving.acquire(blocking=False):
            self._exit_at_once(0)
        try:
            self._log_cut_stop("stop_hurried", "another signal has cut the stop short")
        finally:
            self._exit(0)

    def _log_cut_stop(self, event: str, cause: str) -> None:
        texts = [f"{cause}, so open transactions continue at the next start", *self.describe_left()]
        log_event(event, level="WARNING", message="; ".join(texts))

    def _exit(self, code: int) -> NoReturn:
        try:
            self._children.kill()
            self.close()
            if self._error is not None:
                self._print_error(self._error)
        finally:
            os._exit(code)

    def _exit_at_once(self, code: int) -> NoReturn:
        try:
            self._children.kill()
        finally:
            os._exit(code)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        # The app may have closed or replaced a stream, and its reader may have gone.
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()


class AppChildren:
    """From its creation on, a forked child gets Python's default handlers of the stop signals.

    With those of the supervisor, the child would ignore `terminate`, and `multiprocessing.Pool`
    would wait for it forever.
    """

    def __init__(self) -> None:
        self._process = psutil.Process()
        # A shell may have left children to this process, such as the reader of its output.
        self._inherited = set(self._process.children())
        self._forking = threading.local()
        os.register_at_fork(
            before=self._hold_signals,
            after_in_parent=self._release_signals,
            after_in_child=self._reset_signals,
        )

    def kill(self) -> None:
        """Kill the children, since the workers of a pool would wait for tasks forever."""
        for child in set(self._process.children()) - self._inherited:
            with suppress(psutil.Error):
                child.kill()

    def _hold_signals(self) -> None:
        # Python discards a signal that reaches the child before its handlers are reset.
        self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULT_HANDLERS)

    def _release_signals(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._forking.mask)

    def _reset_signals(self) -> None:
        # A grandchild keeps the handlers that its parent has chosen.
        if os.getppid() == self._process.pid:
            for number, handler in _DEFAULT_HANDLERS.items():
                signal.signal(number, handler)
        self._release_signals()


class StopLimit:
    """Hears of signals through a pipe, because their handlers wait for the main thread.

    Args:
        overdue: called if the stop takes too long. It ends the process in an orderly way.
        hurried: called at a repeated signal. It ends the process without the app's exit handlers.
        at_once: ends the process immediately.
    """

    def __init__(
        self,
        overdue: Callable[[], object],
        hurried: Callable[[], object],
        at_once: Callable[[], object],
    ) -> None:
        self.on_first_signal: Callable[[], None] = lambda: None
        self._overdue = overdue
        self._hurried = hurried
        self._at_once = at_once
        self._reading, self._writing = os.pipe()
        os.set_blocking(self._writing, False)
        # The signals of the app's forked children are not this process's.
        os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
        threading.Thread(target=self._listen, name="raytx-stop", daemon=True).start()

    def listen(self) -> None:
        """Call this in the main thread, and again after code that may have taken the signals."""
        signal.set_wakeup_fd(self._writing, warn_on_full_buffer=False)

    def _listen(self) -> None:
        self._await_signal()
        first_s = time.monotonic()
        call_later(STOP_S_MAX, self._overdue)
        call_later(STOP_S_MAX + EXIT_S_MAX, self._at_once)
        self.on_first_signal()
        while time.monotonic() - first_s < IMPATIENCE_S_MIN:
            self._await_signal()
        call_later(_LAST_WORDS_S_MAX, self._at_once)
        self._hurried()

    def _await_signal(self) -> None:
        while _STOP_SIGNALS.isdisjoint(os.read(self._reading, 64)):
            continue


def call_later(delay_s: float, callback: Callable[[], object]) -> threading.Timer:
    timer = threading.Timer(delay_s, callback)
    timer.daemon = True
    timer.start()
    return timer
