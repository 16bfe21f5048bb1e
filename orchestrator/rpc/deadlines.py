"""Time limits for the futures of calls, which share one timer.

Nearly every call is answered in time, and a timer of its own would cost more than a short call.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Generic, TypeVar

T = TypeVar("T")


class Deadlines(Generic[T]):
    """Calls `expire` with each future that is still pending at its deadline; used on one loop."""

    def __init__(self, expire: Callable[[asyncio.Future[T]], None]) -> None:
        self._expire = expire
        self._due_s: dict[asyncio.Future[T], float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s = inf

    def add(self, future: asyncio.Future[T], timeout_s: float) -> None:
        loop = future.get_loop()
        self._due_s[future] = due_s = loop.time() + timeout_s
        if due_s < self._timer_due_s:
            self._set_timer(loop, due_s)

    def discard(self, future: asyncio.Future[T]) -> None:
        self._due_s.pop(future, None)

    def _set_timer(self, loop: asyncio.AbstractEventLoop, due_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due_s = due_s
        self._timer = loop.call_later(due_s - loop.time(), self._check, loop)

    def _check(self, loop: asyncio.AbstractEventLoop) -> None:
        # A timer may fire slightly before its time.
        now_s = max(loop.time(), self._timer_due_s)
        self._timer = None
        self._timer_due_s = inf
        for future in [future for future, due_s in self._due_s.items() if due_s <= now_s]:
            del self._due_s[future]
            if not future.done():
                self._expire(future)
        if self._due_s:
            self._set_timer(loop, min(self._due_s.values()))
