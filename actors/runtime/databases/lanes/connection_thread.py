"""A thread that opens one connection, and runs everything that uses it."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from queue import SimpleQueue
from typing import Any

from raytx.actors.runtime.databases.lanes.lane import DatabaseLane
from raytx.orchestrator.telemetry.watchdog import ProgressCounter, Watchdog

Done = Callable[[Any], None]


class ConnectionThread:
    """Runs tasks in order, and passes their results to the event loop that has created it.

    Attributes:
        idle_since_s: when its latest flow has ended; for its owner's use.
    """

    def __init__(self, lane: DatabaseLane, name: str, watchdog: Watchdog, failed: Done) -> None:
        self.lane = lane
        self.idle_since_s = 0.0
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._tasks = SimpleQueue[tuple[Callable[[], object], Done] | None]()
        self._busy = ProgressCounter()
        self._is_stopped = False
        # The number of tasks whose results the loop has yet to receive.
        self._unanswered = 0
        thread = threading.Thread(
            target=copy_context().run, args=(self._work,), name=name, daemon=True
        )
        thread.start()
        watchdog.watch(
            "handler",
            lambda: self._busy.progress() if lane.runs_app_code else None,
            lambda: thread.ident or 0,
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether the thread has no task, and its connection has no open transaction."""
        return not (self._unanswered or self.lane.is_open)

    def run(self, task: Callable[[], object], done: Done = lambda _: None) -> None:
        self._unanswered += 1
        self._tasks.put((task, done))

    def stop(self) -> None:
        """Drop the queued tasks and all further results, and close the connection."""
        self._is_stopped = True
        self._tasks.put(None)

    def _work(self) -> None:
        while (queued := self._tasks.get()) is not None and not self._is_stopped:
            task, done = queued
            try:
                with self._busy:
                    result = task()
            except BaseException as error:  # noqa: BLE001 - the actor must not go on without it
                done = self._failed
                result = error
            # The loop may be closed when a job returns after the deployment was stopped.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._deliver, done, result)
        self.lane.close()

    def _deliver(self, done: Done, result: object) -> None:
        self._unanswered -= 1
        if not self._is_stopped:
            done(result)
