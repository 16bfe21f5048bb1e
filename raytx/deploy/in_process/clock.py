"""A monotonic clock that stands still while a debugger has paused the deployment."""

import math
import sys
import threading
import time
from collections.abc import Callable, Collection
from functools import partial

from raytx.orchestrator.app_code.threads import has_debugger, is_in_debugger

# The interval between checks for a debugger. Nothing reports that a debugger has paused a thread.
LOOK_S = 0.1
# Editors suspend every thread, including the one that looks for them. Under such a debugger, the
# clock therefore runs at most this far beyond the last check.
UNCHECKED_S_MAX = 0.5
# Tests often freeze `time.monotonic`, which would stop all retries and timeouts.
_real_s = partial(time.clock_gettime, time.CLOCK_MONOTONIC)


class DebuggerClock:
    """Leaves out the time that any of the given threads spends in a debugger.

    Deadlines, timeouts and the watchdog all read this clock, so a pause does not expire them.
    Quitting pdb in a handler raises `BdbQuit`, which fails only that call, so raytx calls the
    handler again.
    """

    def __init__(self, threads: Callable[[], Collection[int]]) -> None:
        self._threads = threads
        # The real time at which this clock stops, and the total length of the earlier pauses. They
        # are one attribute, because other threads must read them together.
        self._state = (math.inf, 0.0)
        self._closed = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name="raytx-clock", daemon=True).start()

    def now_s(self) -> float:
        stops_s, paused_s = self._state
        return min(_real_s(), stops_s) - paused_s

    @property
    def is_stopped(self) -> bool:
        return _real_s() > self._state[0]

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.wait(LOOK_S):
            # Reading all stacks this often costs a busy process 3% of its time.
            self._advance(is_paused=has_debugger() and is_in_debugger(self._threads()))
        self._advance(is_paused=False, is_last=True)

    def _advance(self, *, is_paused: bool, is_last: bool = False) -> None:
        (stops_s, paused_s) = self._state
        now_s = _real_s()
        if is_paused:
            # Stop slightly in the future, so that no concurrent reader sees the clock go back.
            self._state = (min(stops_s, now_s + LOOK_S / 10), paused_s)
        else:
            may_be_suspended = "pydevd" in sys.modules and not is_last
            ahead_s = UNCHECKED_S_MAX if may_be_suspended else math.inf
            self._state = (now_s + ahead_s, paused_s + max(now_s - stops_s, 0.0))
