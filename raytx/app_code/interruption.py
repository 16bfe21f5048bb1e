"""Stops a call of an app's code from inside its own thread, even if it catches every exception.

A trace function raises the exception, so the place can be chosen. It is always in the app's own
code or at a call into raytx, and never inside a library, which may hold a lock. Only the watchdog
can therefore end a process that is stuck in a library or in a function written in C.
"""

from __future__ import annotations

import gc
import sys
import time
import traceback
from collections.abc import Sequence
from enum import IntEnum
from itertools import takewhile
from threading import get_ident
from types import CodeType, FrameType
from typing import Any, Final, NoReturn

from raytx.app_code.threads import module_of
from raytx.app_code.time_limit import TookTooLongError
from raytx.app_code.user_code import app_line, app_test
from raytx.lending.concurrency.thread_stacks import frames_from

# Code that calls this many of the app's functions without passing a loop is taken for a recursion.
_CALLS_MAX: Final = 1_000
# Code that continues for longer after the exception, in CPU time or in all, must have caught it.
_CLEANUP_CPU_S_MAX: Final = 0.1
_CLEANUP_S_MAX: Final = 3.0


class Force(IntEnum):
    """Where an interruption is raised. Each level includes the previous ones."""

    # Where the app calls raytx, and must expect an exception anyway.
    AT_RAYTX = 1
    # Where a loop begins its next round, so that `with` and `finally` blocks still work.
    AT_LOOPS = 2
    # At every line, because the app has caught an interruption.
    ANYWHERE = 3


class Stack:
    """The frames of one call, innermost first, without the function `base` that made the call.

    Attributes:
        app: those frames that belong to the app.
    """

    def __init__(self, frames: Sequence[FrameType], base: CodeType) -> None:
        self.frames = list(takewhile(lambda frame: frame.f_code is not base, frames))
        files = [frame.f_code.co_filename for frame in reversed(self.frames)]
        self.is_app_file = app_test(files)
        self.app = [frame for frame in self.frames if self._is_app(frame)]

    def _is_app(self, frame: FrameType) -> bool:
        # Code from `exec` belongs to its caller.
        while frame.f_code.co_filename == "<string>" and frame.f_back is not None:
            frame = frame.f_back
        return self.is_app_file(frame.f_code.co_filename)


class Interruption:
    """The interruption of one call. The caller must restore the trace function after `end`.

    Attributes:
        stopped: the function in which the exception was first raised; None if it has not been.
        where: the line of that function, in parentheses.
    """

    def __init__(self, base: CodeType) -> None:
        self.stopped: CodeType | None = None
        self.where = ""
        self._base = base
        self._force = Force.AT_RAYTX
        self._stack = Stack((), base)
        self._calls = 0
        self._stopped_cpu_s = 0.0
        self._stopped_s = 0.0
        # The frames that have one of this object's trace functions.
        self._traced: set[FrameType] = set()
        # The thread in which the garbage collector is running, or 0.
        self._collector = 0
        gc.callbacks.append(self._note_collection)

    @property
    def is_armed(self) -> bool:
        """Whether more force would not help, because the next round of any loop will raise."""
        return self._force >= (Force.AT_LOOPS if self.stopped is None else Force.ANYWHERE)

    def apply(self, force: Force) -> None:
        """Raise `TookTooLongError` at the next place that the force allows."""
        self._stack = Stack(frames_from(sys._getframe(1)), self._base)  # noqa: SLF001 - `inspect` is no more portable
        self._force = force
        if force >= Force.AT_LOOPS:
            for frame in self._stack.app:
                self._traced.add(frame)
                if force is Force.AT_LOOPS and not isinstance(frame.f_trace, _LoopWatch):
                    frame.f_trace = _LoopWatch(self)
                elif force is Force.ANYWHERE and not isinstance(frame.f_trace, _Trap):
                    frame.f_trace = _Trap(self._traced, frame)
        sys.settrace(self._trap_call if force is Force.ANYWHERE else self._on_call)

    def tighten(self) -> None:
        """Use more force, unless the app may still be running its `finally` and `with` blocks."""
        if self.stopped is None:
            self.apply(Force.AT_LOOPS)
        elif (
            self._force is Force.ANYWHERE
            or time.thread_time() - self._stopped_cpu_s >= _CLEANUP_CPU_S_MAX
            or time.monotonic() - self._stopped_s >= _CLEANUP_S_MAX
        ):
            self.apply(Force.ANYWHERE)

    def raise_now(self) -> NoReturn:
        """Raise `TookTooLongError` here, and then at every further line of the app's code."""
        self.apply(Force.ANYWHERE)
        self.stop(self._stack.app[0] if self._stack.app else sys._getframe(1))  # noqa: SLF001

    def stop(self, frame: FrameType) -> NoReturn:
        if self.stopped is None:
            where = app_line(traceback.extract_stack(frame))
            self.stopped = frame.f_code
            self.where = where
            self._stopped_cpu_s = time.thread_time()
            self._stopped_s = time.monotonic()
        raise TookTooLongError(self.where)

    def end(self) -> None:
        frames = list(self._traced)
        self._stack = Stack((), self._base)
        self._traced.clear()
        for frame in frames:
            frame.f_trace = None
        gc.callbacks.remove(self._note_collection)

    def _note_collection(self, phase: str, _details: dict[str, int]) -> None:
        self._collector = get_ident() if phase == "start" else 0

    def _is_collecting(self, frame: FrameType) -> bool:
        """Whether the garbage collector has made a call, and would swallow the exception."""
        return self._collector == get_ident() or frame.f_code is self._note_collection.__code__

    def _trap_call(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        if self._is_collecting(frame) or not self._stack.is_app_file(frame.f_code.co_filename):
            return None
        self._traced.add(frame)
        return _Trap(self._traced, frame)

    def _on_call(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        if self._is_collecting(frame):
            return None
        is_app_file = self._stack.is_app_file
        if is_app_file(frame.f_code.co_filename):
            if self._force is Force.AT_RAYTX:
                return None
            self._calls += 1
            if self._calls > _CALLS_MAX:
                self.stop(frame)
            self._traced.add(frame)
            return _LoopWatch(self)
        caller = frame.f_back
        is_raytx = module_of(frame).startswith("raytx.") and frame.f_code.co_name != "__exit__"
        if is_raytx and caller is not None and is_app_file(caller.f_code.co_filename):
            self.stop(caller)
        return None


class _LoopWatch:
    """A frame's trace function that raises when the frame jumps back to a line that it has run."""

    def __init__(self, interruption: Interruption) -> None:
        self._interruption = interruption
        self._last = -1
        self._seen: set[int] = set()

    def __call__(self, frame: FrameType, event: str, _argument: Any) -> _LoopWatch:
        if event == "line":
            offset = frame.f_lasti
            last = self._last
            self._last = frame.f_lasti
            if offset <= last and offset in self._seen:
                self._interruption.stop(frame)
            self._seen.add(offset)
        return self


class _Trap:
    """A frame's trace function that raises at every line.

    Python removes a trace function once the function has raised. The removal deletes this object,
    whose finalizer then installs a new `_Trap`.
    """

    def __init__(self, trapped: set[FrameType], frame: FrameType) -> None:
        self._trapped = trapped
        self._frame = frame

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
