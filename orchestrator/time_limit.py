"""Interrupts an app's code that runs for too long, even if it catches every exception.

The interpreter raises the interruption between two bytecodes. A function written in C therefore
runs until it returns, and only the watchdog can end a process that is stuck in such a function.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any, NoReturn, TypeVar
from weakref import WeakSet

from raytx.orchestrator.user_code import app_line, is_app_file

T = TypeVar("T")

# A call is interrupted after this many consecutive checks have found it running. Counting checks
# instead of time avoids blaming the call when the whole process was suspended.
CHECKS = 10
# The stricter limit for code that may have seen only a part of another transaction.
SPECULATION_CHECKS = 2
UNLIMITED = sys.maxsize
# The time limit that `thread_limit` enforces.
CALL_S_MAX = 1.0
_ROUNDS = 100
# A call is not interrupted while one of these modules is on its stack, because the call is then
# stopped in a debugger or is importing a module.
_DEBUGGERS = ("bdb", "pydevd", "_pydevd")
_EXCUSED = (*_DEBUGGERS, "importlib._bootstrap")
# An interruption is postponed while the call reads from a database, whose connection would break.
_STORAGE = ("raytx.orchestrator.storage.",)
_set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc


class TookTooLongError(BaseException):
    """Raised in code that takes too long; `except Exception` does not catch it.

    Attributes:
        where: the app's line that was running, in parentheses; "" if it is unknown.
    """

    where = ""


class _UncatchableError(TookTooLongError):
    """Raised at every further line of the app's code after the app has caught an interruption."""

    def __init__(self) -> None:
        # The interpreter creates the exception in the interrupted thread, before a handler runs.
        frame: FrameType | None = sys._getframe(1)  # noqa: SLF001 - `inspect` is no more portable
        frames = []
        while frame is not None and frame.f_code is not TimeLimit.call.__code__:
            if is_app_file(frame.f_code.co_filename):
                frames.append(frame)
            frame = frame.f_back
        if frame is not None:
            frame.f_locals["self"].trap(frames)


class TimeLimit:
    """Runs calls one at a time, and lets another thread interrupt a call that takes too long.

    A caller may lower or raise `checks_max`, even during a call, and must then restore it.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds, self.checks_max = seconds, CHECKS
        self._thread = 0
        # `_calls` counts the calls, and `_running` is the number of the current call, or 0.
        self._calls = self._running = 0
        self._checked = self._checks = 0
        self._is_interrupting = self._was_interrupted = False
        self._trapped: set[FrameType] = set()
        self._tracer: Any = None
        self._where = ""

    def run(self, work: Callable[[], T]) -> T | None:
        """Call a function, and return its result, or None if the call was interrupted."""
        try:
            # An exception raised at the start of an `except` block leaves the original exception
            # marked as "being handled". Running the work in a generator keeps that state from
            # leaking into the rest of the thread, as a flow's coroutine does.
            results = (one() for one in (work,))
            return self.call(results.__next__)
        except TookTooLongError:
            return None

    def call(self, work: Callable[..., T], *arguments: Any) -> T:
        """Call a function; raise `TookTooLongError` after an interruption, even a caught one."""
        self._thread, self._was_interrupted = threading.get_ident(), False
        self._calls += 1
        try:
            try:
                self._running = self._calls
                return work(*arguments)
            finally:
                self._running = 0
                while self._is_interrupting:
                    time.sleep(0)
        finally:
            if self._was_interrupted:
                self._end_interrupted()

    def check(self) -> float:
        """Interrupt the call if it has timed out; return the seconds until the next check.

        Another thread must call this regularly while calls may be running.
        """
        running = self._running
        self._checks = self._checks + 1 if running and running == self._checked else 0
        self._checked = running
        if self._checks and not self._is_excused() and self._checks >= self.checks_max:
            self._note_line()
            self._is_interrupting = True
            # The call may have ended in the meantime, and another call may have begun.
            if self._running == running and not self._is_in(_STORAGE):
                error = _UncatchableError if self._was_interrupted else TookTooLongError
                self._was_interrupted = True
                interrupt_thread(self._thread, error)
            self._is_interrupting = False
        return self.seconds / CHECKS

    def interrupt(self) -> None:
        """Irrevocably interrupt the current call, if any, from the call's own thread."""
        if self._running:
            self._note_line()
            self._was_interrupted = True
            raise _UncatchableError

    def trap(self, frames: Iterable[FrameType]) -> None:
        """Make the next line of each frame raise, until the call has ended."""
        if not self._trapped:
            self._tracer = sys.gettrace()
        for frame in frames:
            self._trapped.add(frame)
            if not isinstance(frame.f_trace, _Trap):
                frame.f_trace = _Trap(self._trapped, frame)
            sys.settrace(_ignore)

    def _frame(self) -> FrameType | None:
        return sys._current_frames().get(self._thread)  # noqa: SLF001 - the only way to its stack

    def _note_line(self) -> None:
        if not self._was_interrupted and (frame := self._frame()) is not None:
            self._where = app_line(traceback.extract_stack(frame))

    def _is_excused(self) -> bool:
        if is_excused := self._is_in(_EXCUSED):
            self._checks = 0
        return is_excused

    def _is_in(self, modules: tuple[str, ...]) -> bool:
        frame = self._frame()
        while frame is not None and frame.f_code is not TimeLimit.call.__code__:
            if str(frame.f_globals.get("__name__")).startswith(modules):
                return True
            frame = frame.f_back
        return False

    def _end_interrupted(self) -> NoReturn:
        try:
            # An exception that is pending but not yet raised is delivered here, because the
            # interpreter checks for pending exceptions after every iteration. Withdrawing the
            # exception instead would make Python 3.11 keep checking forever.
            for _ in range(_ROUNDS):
                pass
        except TookTooLongError:
            pass
        finally:
            self._running = 0
            if self._trapped:
                frames = list(self._trapped)
                self._trapped.clear()
                for frame in frames:
                    frame.f_trace = None
                sys.settrace(self._tracer)
        error = TookTooLongError()
        error.where = self._where
        raise error from None


class _Trap:
    """A frame's trace function that raises at every line.

    Python removes a trace function once the function has raised. The removal deletes this object,
    whose finalizer then installs a new `_Trap`.
    """

    def __init__(self, trapped: set[FrameType], frame: FrameType) -> None:
        self._trapped, self._frame = trapped, frame

    # This method is static, because the traceback would otherwise keep `self` alive.
    @staticmethod
    def __call__(_frame: FrameType, event: str, _argument: Any) -> None:
        if event == "line":
            raise TookTooLongError

    def __del__(self) -> None:
        if self._frame in self._trapped:
            self._frame.f_trace = _Trap(self._trapped, self._frame)
            sys.settrace(_ignore)


def _ignore(_frame: FrameType, _event: str, _argument: Any) -> None:
    """Do nothing; installing this function turns tracing on without tracing new frames."""


class _Checker:
    """Checks all threads' limits from a daemon thread, started when the first limit is created."""

    def __init__(self) -> None:
        self.local = threading.local()
        self._limits: WeakSet[TimeLimit] = WeakSet()
        self._lock = threading.Lock()
        self._is_started = False

    def add(self) -> TimeLimit:
        limit = self.local.limit = TimeLimit(CALL_S_MAX)
        with self._lock:
            self._limits.add(limit)
            if not self._is_started:
                self._is_started = True
                threading.Thread(target=self._run, name="time-limit", daemon=True).start()
        return limit

    def _run(self) -> None:
        never = threading.Event()
        while not never.wait(CALL_S_MAX / CHECKS):
            with self._lock:
                for limit in self._limits:
                    limit.check()


def is_in_debugger(threads: Iterable[int]) -> bool:
    """Return whether a debugger is running in any of the threads with these idents."""
    frames = sys._current_frames()  # noqa: SLF001 - the only way to their stacks
    stacks = (traceback.walk_stack(frames[thread]) for thread in threads if thread in frames)
    modules = (str(frame.f_globals.get("__name__")) for stack in stacks for frame, _ in stack)
    try:
        return any(name.startswith(_DEBUGGERS) for name in modules)
    finally:
        # The dictionary contains this frame, so clear it to avoid a reference cycle.
        frames.clear()


def interrupt_thread(thread: int, error: type[BaseException]) -> None:
    """Raise an exception in another thread, before that thread's next bytecode."""
    _set_exception(ctypes.c_ulong(thread), ctypes.py_object(error))


def thread_limit() -> TimeLimit:
    """Return the calling thread's limit of `CALL_S_MAX`, which is checked automatically."""
    try:
        limit: TimeLimit = _CHECKER.local.limit
    except AttributeError:
        return _CHECKER.add()
    return limit


_CHECKER = _Checker()
# Threads do not survive a fork, so the child needs a new checker.
os.register_at_fork(after_in_child=_CHECKER.__init__)  # type: ignore[misc]
