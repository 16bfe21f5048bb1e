"""An event loop with simulated time: when nothing is ready, its clock jumps to the next timer."""

import asyncio
import selectors
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from types import FrameType
from typing import Any, Final

from raytx.actors.runtime.handlers.handler_threads import HANDLER_THREADS
from raytx.actors.runtime.under_test.blocked_connections import blocked_in_process
from raytx.application.app_loop import as_running
from raytx.lending.concurrency.daemon_pool import settle

# A handler that has not given way after this time probably needs a lock of the other one.
SLICE_S_MAX: Final = 1.0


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
        self._overlaps = False
        super().__init__(self._clock)

    def time(self) -> float:
        """Seconds skipped so far."""
        return self._clock.skipped_s

    def run_in_executor[*Ts, T](
        self, executor: Any, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Run a plain handler at once, because the clock would skip the time of its thread."""
        if executor is not HANDLER_THREADS:
            return super().run_in_executor(executor, func, *args)
        if self._overlaps:
            return self.create_task(run_in_slices(partial(func, *args)))
        future = self.create_future()
        # As on its own thread, the handler sees no running loop.
        with as_running(None):
            future.set_result(func(*args))
        return future

    def finish[T](self, work: Coroutine[Any, Any, T], *, overlaps: bool = False) -> T:
        """Run a coroutine to completion; raises `OutsideCall` if it opens a connection.

        `overlaps` says that the coroutine runs several handlers at once.
        """
        self._overlaps = overlaps
        with blocked_in_process():
            return self.run_until_complete(work)


async def run_in_slices[T](handler: Callable[[], T]) -> T:
    """Let the plain handlers of a simulation overlap, in an order that every run repeats.

    Each handler has a thread, but only one thread runs at a time. It gives way at each
    `time.sleep`, as an `async def` handler does at each `await`.
    """
    outcome: Future[T] = Future()
    may_run = threading.Semaphore(0)
    has_stopped = threading.Semaphore(0)

    def give_way(_frame: FrameType, event: str, function: object) -> None:
        if event == "c_call" and function is time.sleep:
            has_stopped.release()
            may_run.acquire()

    def run() -> None:
        sys.setprofile(give_way)
        settle(outcome, handler)
        has_stopped.release()

    threading.Thread(target=run, daemon=True).start()
    while True:
        is_stopped = has_stopped.acquire(timeout=SLICE_S_MAX)
        if outcome.done():
            return outcome.result()
        await asyncio.sleep(0)
        if is_stopped:
            may_run.release()
