"""The event loop that all actors of an in-process deployment share.

When an actor's process exits, the operating system ends the actor's tasks and timers. Here the loop
does that instead. Each task and timer belongs to the `Lifetime` in whose context it was created.
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any

import uvloop

from raytx.app_code.threads import has_debugger, is_in_debugger
from raytx.lending.concurrency.daemon_pool import DaemonPool
from raytx.runtime.actor import ActorEnded as ActorEnded
from raytx.storage.sqlite.forks import FORK_GATE

# The number of threads for blocking work, such as the log's reads.
WORKERS = 2
# uvloop rounds delays to milliseconds, so a timer may fire this much too early.
_EARLY_S_MAX = 0.002
# The attribute in which a task names its `Lifetime`. A table of owners would keep ended actors
# alive, even with weak keys, because an actor refers to its tasks.
_OWNER = "raytx_lifetime"

# The interval between checks for a debugger. Nothing reports that a debugger has paused a thread.
LOOK_S = 0.1
# Editors suspend every thread, including the one that looks for them. Under such a debugger, the
# clock therefore runs at most this far beyond the last check.
UNCHECKED_S_MAX = 0.5
# Tests often freeze `time.monotonic`, which would stop all retries and timeouts.
_real_s = partial(time.clock_gettime, time.CLOCK_MONOTONIC)


class Lifetime:
    """One incarnation of an actor. `on_error` is the exception handler of its callbacks."""

    def __init__(self) -> None:
        self.is_over = False
        self.on_error: Callable[[Any, dict[str, Any]], object] | None = None


LIFETIME: ContextVar[Lifetime | None] = ContextVar("lifetime", default=None)


class SharedLoop(uvloop.Loop):
    """An event loop in a daemon thread, whose time is that of a `DebuggerClock`."""

    def __init__(self, clock: DebuggerClock, context: Context) -> None:
        super().__init__()
        self.now_s = clock.now_s
        self.workers = DaemonPool("raytx-worker", WORKERS, idle_s=None)
        super().set_exception_handler(self._uncaught)
        self.thread = threading.Thread(
            target=context.copy().run, args=(self._serve,), name="raytx-actors", daemon=True
        )
        self.thread.start()

    def time(self) -> float:
        return self.now_s()

    def create_task(self, coroutine: Any, **options: Any) -> Any:  # type: ignore[override]
        context = options.get("context")
        owner = LIFETIME.get() if context is None else context.get(LIFETIME)
        if owner is not None and owner.is_over:
            # Return a future that never completes. A cancelled task's callbacks could start
            # another task, and so on forever.
            coroutine.close()
            return self.create_future()
        task = super().create_task(coroutine, **options)
        if owner is not None:
            setattr(task, _OWNER, owner)
        return task

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        timer = _Timer(self, self.now_s() + delay, callback, args)
        timer.handle = super().call_later(delay, timer.fire, context=context)
        return timer

    def run_in_executor(self, _executor: Any, function: Any, *args: Any) -> Any:  # type: ignore[override]
        future = self.workers.submit(copy_context().run, _between_forks, function, *args)
        return asyncio.wrap_future(future, loop=self)

    def set_exception_handler(self, handler: Any) -> None:
        """Set the handler for the current actor only."""
        if (owner := LIFETIME.get()) is not None:
            owner.on_error = handler

    def cancel_tasks_of(self, owner: Lifetime) -> None:
        for task in asyncio.all_tasks(self):
            if getattr(task, _OWNER, None) is owner:
                task.cancel()

    def finish(self) -> None:
        """Ask the threads to exit. This method may be called from any thread."""
        self.workers.shutdown()
        self.call_soon_threadsafe(self.stop)

    def _serve(self) -> None:
        FORK_GATE.loops[threading.current_thread()] = self.call_soon_threadsafe
        while True:
            # These exceptions stop the loop if a task raises them, but the other actors must go on.
            with suppress(SystemExit, KeyboardInterrupt):
                self.run_forever()
                break
        del FORK_GATE.loops[threading.current_thread()]
        self.close()

    def _uncaught(self, loop: Any, context: dict[str, Any]) -> None:
        task = context.get("future") or context.get("task")
        owner = getattr(task, _OWNER, LIFETIME.get())
        if isinstance(context.get("exception"), ActorEnded) or (owner and owner.is_over):
            return
        if owner is None or owner.on_error is None:
            # The program's logging filters may raise anything.
            with suppress(Exception):
                self.default_exception_handler(context)
        else:
            with suppress(ActorEnded):
                owner.on_error(loop, context)


class _Timer:
    """A timer that waits for the loop's clock, and never fires after its actor has ended."""

    __slots__ = ("_arguments", "_callback", "_due_s", "_loop", "handle")

    def __init__(self, loop: SharedLoop, due_s: float, callback: Any, arguments: Any) -> None:
        self._loop = loop
        self._due_s = due_s
        self._callback = callback
        self._arguments = arguments
        self.handle: Any = None

    def fire(self) -> None:
        if (owner := LIFETIME.get()) is not None and owner.is_over:
            return
        if (left_s := self._due_s - self._loop.now_s()) > _EARLY_S_MAX:
            self.handle = uvloop.Loop.call_later(self._loop, left_s, self.fire)
        else:
            self._callback(*self._arguments)

    def cancel(self) -> None:
        self.handle.cancel()

    def cancelled(self) -> bool:
        return bool(self.handle.cancelled())

    def when(self) -> float:
        return self._due_s


def _between_forks(function: Callable[..., Any], *arguments: Any) -> Any:
    with FORK_GATE:
        return function(*arguments)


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
