"""Measures the CPU time of an app's calls from another thread, and has the slow ones interrupted.

Time that a call spends waiting, or while other threads run, is no CPU time of its thread. Imports,
debuggers and long calls into raytx do not count either.
"""

from __future__ import annotations

import inspect
import operator
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from types import CodeType, FrameType
from typing import Any, Final
from weakref import WeakSet

from raytx.app_code.interruption import Force, Interruption, Stack
from raytx.app_code.threads import DEBUGGERS, caller_in_this_thread, module_of
from raytx.app_code.time_limit import TimeLimit, TookTooLongError
from raytx.lending.concurrency.forks import after_fork
from raytx.lending.concurrency.thread_stacks import stack_of

CHECK_S: Final = 0.1
# An interruption may leave a cache half filled. A function that has never been interrupted
# therefore gets at least this much time, so that it can load something on first use.
FIRST_S_MIN = 3.0
# A loop that sleeps or polls uses little CPU time, so the elapsed time has a limit too.
WAIT_S_MAX = 10.0
# Code that keeps catching RecursionError leaves no room on the stack for a trace function. Deep
# calls therefore get these frames, and are stopped before they use them up.
_SPARE_FRAMES: Final = 200
_ARMED_CHECKS: Final = 100
_EXCUSED: Final = (*DEBUGGERS, "importlib._bootstrap")
# `Tx.log` is a logger of loguru.
_OWN: Final = ("raytx.", "loguru.")
_RESUMABLE: Final = inspect.CO_GENERATOR | inspect.CO_COROUTINE


class CpuLimit(TimeLimit):
    """The limit of the thread that creates it; another thread must call `check` regularly.

    Attributes:
        seconds: the limit of the current call, which the call itself may change. The time counts
            only while the limit is finite.
        is_overdue: whether the thread has exceeded `seconds` in this call, counting raytx's work.
            Code that is safe to stop, and that runs again without harm, may check this.
    """

    def __init__(self) -> None:
        self.seconds = inf
        self._only_reads = False
        self.is_overdue = False
        self._thread = threading.get_ident()
        self._cpu_s = _cpu_clock()
        self._call_soon = caller_in_this_thread()
        self._is_running = False
        self._is_checking = False
        self._usage: _Usage | None = None
        self._interruption: Interruption | None = None
        self._tracer: Any = None
        # The functions that have been interrupted.
        self._runaways: WeakSet[CodeType] = WeakSet()

    def call[T](self, seconds: float, work: Callable[..., T], *arguments: Any) -> T:
        self._tracer = sys.gettrace()
        self.seconds = seconds
        self._is_running = True
        try:
            return work(*arguments)
        finally:
            self._is_running = False
            if self._is_checking or self._usage or self._interruption:
                self._end_observed_call()

    def run[T](self, seconds: float, work: Callable[[], T]) -> T | None:
        """Call a function that only reads; return its result, or None if it was interrupted.

        Nothing depends on such a call, so even its waits in raytx count towards `WAIT_S_MAX`.
        """
        self._only_reads = True
        try:
            # An exception raised at the start of an `except` block leaves the original exception
            # marked as "being handled". Running the work in a generator keeps that state from
            # leaking into the rest of the thread, as a flow's coroutine does.
            results = (function() for function in (work,))
            return self.call(seconds, results.__next__)
        except TookTooLongError:
            return None
        finally:
            self._only_reads = False

    def renew(self) -> None:
        if self._usage is not None and self._interruption is None:
            self._usage.app_s = 0
            self._usage.app_checks = 0

    def interrupt(self) -> None:
        if self._is_running:
            self._interruption = self._interruption or Interruption(_CALL)
            self._interruption.raise_now()

    def check(self) -> None:
        """Measure the current call, and have it interrupted if it has run for too long."""
        # The call cannot end while this flag is set.
        self._is_checking = True
        try:
            if self._is_running and self.seconds < inf:
                self._check(Stack(stack_of(self._thread), _CALL))
        finally:
            self._is_checking = False

    def _check(self, stack: Stack) -> None:
        usage = self._usage = self._usage or _Usage(self._cpu_s())
        usage.add(self._cpu_s(), stack)
        self.is_overdue = usage.total_s >= self.seconds
        if not stack.app or _is_excused(stack.frames):
            return
        is_known = stack.app[0].f_code in self._runaways
        seconds = self.seconds if is_known else max(self.seconds, FIRST_S_MIN)
        checks = usage.checks if self._only_reads else usage.app_checks
        if usage.app_s >= seconds or checks * CHECK_S >= WAIT_S_MAX:
            self._press(usage, stack)

    def _press(self, usage: _Usage, stack: Stack) -> None:
        """Have the call's thread run `_tighten`."""
        is_armed = self._interruption is not None and self._interruption.is_armed
        usage.armed_checks = usage.armed_checks + 1 if is_armed else 0
        # This can use up the thread's next trace event, and a slow loop has few of them. An armed
        # interruption is therefore renewed only now and then.
        if usage.armed_checks % _ARMED_CHECKS == 0:
            # An interruption can fail before its spare frames arrive.
            limit = sys.getrecursionlimit()
            deep = limit - _SPARE_FRAMES // 4 if usage.spare_frames else limit // 3
            if len(stack.frames) > deep:
                usage.spare_frames += _SPARE_FRAMES
                self._press_with_spare_frames()
            else:
                self._call_soon(self._tighten)

    def _press_with_spare_frames(self) -> None:
        depth = sys.getrecursionlimit() + _SPARE_FRAMES
        sys.setrecursionlimit(depth - _SPARE_FRAMES // 2)
        # The call may use up that half if it runs now. The next two steps are written in C, so no
        # Python code runs between them.
        steps = partial(self._call_soon, self._tighten), partial(sys.setrecursionlimit, depth)
        list(map(operator.call, steps))

    def _tighten(self) -> None:
        """Begin the interruption, or use more force. This runs in the call's thread."""
        if not self._is_running:
            sys.settrace(self._tracer)
        elif self._usage is not None and self._usage.spare_frames:
            with suppress(TookTooLongError):
                self.interrupt()
        elif self._interruption is None:
            self._interruption = Interruption(_CALL)
            self._interruption.apply(Force.AT_RAYTX)
        else:
            self._interruption.tighten()

    def _end_observed_call(self) -> None:
        while self._is_checking:
            time.sleep(0)
        if self._usage is not None and self._usage.spare_frames:
            sys.setrecursionlimit(sys.getrecursionlimit() - self._usage.spare_frames)
        interruption = self._interruption
        self._usage = None
        self._interruption = None
        self.is_overdue = False
        if interruption is None:
            return
        interruption.end()
        sys.settrace(self._tracer)
        if interruption.stopped is not None:
            self._runaways.add(interruption.stopped)
            raise TookTooLongError(interruption.where) from None


_CALL: Final = CpuLimit.call.__code__


class _Usage:
    """The CPU time of one call since it was first seen: in total, and in the app's code."""

    def __init__(self, cpu_s: float) -> None:
        self.total_s = 0.0
        self.app_s = 0.0
        self.spare_frames = 0
        self.armed_checks = 0
        self.checks = 0
        self.app_checks = 0
        self._cpu_s = cpu_s
        self._own_call: FrameType | None = None

    def add(self, cpu_s: float, stack: Stack) -> None:
        """Count the time since the last check, unless all of it went into one call of raytx.

        Short calls count, because a loop that keeps calling raytx must be stopped too.
        """
        used_s = cpu_s - self._cpu_s
        self._cpu_s = cpu_s
        before = self._own_call
        self._own_call = _own_call(stack)
        self.total_s += used_s
        is_own = before is not None and before is self._own_call
        if stack.app and not _is_excused(stack.frames):
            self.checks += 1
            if self._own_call is None:
                self.app_checks += 1
            self.app_s += 0 if is_own else used_s


def _own_call(stack: Stack) -> FrameType | None:
    """Return the frame of the raytx function that the app has called, if there is one."""
    for frame in stack.frames:
        is_plain = not frame.f_code.co_flags & _RESUMABLE
        if is_plain and frame.f_back in stack.app and module_of(frame).startswith(_OWN):
            return frame
    return None


def _is_excused(frames: Sequence[FrameType]) -> bool:
    return any(module_of(frame).startswith(_EXCUSED) for frame in frames)


def _cpu_clock() -> Callable[[], float]:
    """Return a clock of this thread's CPU time, which any thread can read."""
    if not hasattr(time, "pthread_getcpuclockid"):
        # macOS has only the clock of the whole process.
        return time.process_time
    return partial(time.clock_gettime, time.pthread_getcpuclockid(threading.get_ident()))


class _Checker:
    """Checks all threads' limits from a daemon thread, started when the first limit is created."""

    def __init__(self) -> None:
        self.local = threading.local()
        self._limits: WeakSet[CpuLimit] = WeakSet()
        self._lock = threading.Lock()
        self._is_started = False

    def add(self) -> CpuLimit:
        limit = self.local.limit = CpuLimit()
        with self._lock:
            self._limits.add(limit)
            if not self._is_started:
                self._is_started = True
                threading.Thread(target=self._run, name="time-limit", daemon=True).start()
        return limit

    def _run(self) -> None:
        never = threading.Event()
        while not never.wait(CHECK_S):
            with self._lock:
                for limit in self._limits:
                    limit.check()


def thread_limit() -> CpuLimit:
    """Return the calling thread's limit, which is checked automatically."""
    try:
        limit: CpuLimit = _CHECKER.local.limit
    except AttributeError:
        return _CHECKER.add()
    return limit


_CHECKER = _Checker()
# Threads do not survive a fork, so the child needs a new checker.
after_fork(_CHECKER.__init__)  # type: ignore[misc]
