"""An event loop with simulated time: when nothing is ready, its clock jumps to the next timer."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any, TypeVar

from raytx.actors.runtime.under_test.blocked_connections import blocked_in_process

T = TypeVar("T")


class _Skipping(selectors.DefaultSelector):
    """A selector that checks for events without waiting, and adds up the time it has skipped."""

    skipped_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            # No timer is set, so only another thread can wake the loop.
            return super().select(None)
        self.skipped_s += max(timeout, 0.0)
        return super().select(0)


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Runs a coroutine to completion without real delays, however long it sleeps."""

    def __init__(self) -> None:
        self._clock = _Skipping()
        super().__init__(self._clock)

    def time(self) -> float:
        """Seconds skipped so far."""
        return self._clock.skipped_s

    def finish(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine to completion; raises `OutsideCall` if it opens a connection."""
        with blocked_in_process():
            return self.run_until_complete(work)
