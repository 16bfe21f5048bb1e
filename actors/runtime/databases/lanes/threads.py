"""The `Database` of a real service, which gives each lane a thread."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from queue import SimpleQueue
from typing import Any, Literal

from raytx.actors.runtime.databases.lanes.job_runner import LanesReport
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.handlers.quarantine import CrashMarks
from raytx.actors.runtime.handlers.suspects import mark_of
from raytx.lending.savepoints.constraints import Deferrables
from raytx.orchestrator.storage.app_sql import TransactionLostError
from raytx.orchestrator.telemetry.watchdog import ProgressCounter, Watchdog

# Instead of a job, "spare" closes an idle lane's connection, and None ends its thread.
_Queue = SimpleQueue[tuple[jobs.Job, Callable[[Any], None]] | Literal["spare"] | None]


class ThreadedDatabase:
    """Starts a lane's thread at its first job. `read` serves queries, in the caller's thread."""

    def __init__(
        self, shared: Shared, watchdog: Watchdog, failed: Callable[[BaseException], None]
    ) -> None:
        self._shared = shared
        self._watchdog = watchdog
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._queues: dict[int, _Queue] = {}
        self._is_closed = False
        self.shortages = 0
        # The lanes for queries that are not in use.
        self._readers: list[DatabaseLane] = []
        self._marks: tuple[CrashMarks, range] | None = None

    @property
    def name(self) -> str:
        return self._shared.name

    @property
    def deferrables(self) -> tuple[bool, ...]:
        return self._shared.deferrables

    @deferrables.setter
    def deferrables(self, kinds: tuple[bool, ...]) -> None:
        self._shared.deferrables = Deferrables(*kinds)

    def run(self, lane: int, job: jobs.Job, done: Callable[[Any], None]) -> None:
        if not self._is_closed:
            (self._queues.get(lane) or self._start(lane)).put((job, done))

    def read(self, *arguments: Any) -> Any:
        """See `DatabaseLane.read`."""
        try:
            reader = self._readers.pop()
        except IndexError:
            reader = DatabaseLane(self._shared)
        try:
            return reader.read(*arguments)
        except TransactionLostError:
            self._make_room()
            raise
        finally:
            self._readers.append(reader)
            if self._is_closed:
                self._close_readers()

    def report(self) -> LanesReport:
        return self._shared.report()

    def use_marks(self, marks: CrashMarks) -> None:
        self._marks = marks, marks.add_lanes(self._shared.service.connections_max)

    def spare(self, kept: int) -> None:
        for number, queue in self._queues.copy().items():
            if number >= kept:
                queue.put("spare")

    def close(self) -> None:
        self._is_closed = True
        for queue in self._queues.values():
            queue.put(None)
        self._close_readers()

    def _close_readers(self) -> None:
        with suppress(IndexError):
            while True:
                self._readers.pop().close()

    def _make_room(self) -> None:
        """Close the idle lanes' connections, because the server may have none to spare."""
        self._close_readers()
        self.shortages += 1
        self.spare(0)

    def _start(self, number: int) -> _Queue:
        queue = self._queues[number] = _Queue()
        lane = DatabaseLane(self._shared, is_common=number == jobs.FINISH_LANE)
        busy = ProgressCounter()
        name = f"database-{self._shared.service.name}-{number}"
        arguments = self._work, number, lane, queue, busy
        thread = threading.Thread(target=copy_context().run, args=arguments, name=name, daemon=True)
        thread.start()
        self._watchdog.watch(
            "handler",
            lambda: busy.progress() if lane.runs_app_code else None,
            lambda: thread.ident or 0,
        )
        return queue

    def _work(self, number: int, lane: DatabaseLane, queue: _Queue, busy: ProgressCounter) -> None:
        job = None
        while (queued := queue.get()) is not None and not self._is_closed:
            if queued == "spare":
                if isinstance(job, jobs.Finish):
                    lane.close()
                continue
            job, done = queued
            try:
                with busy:
                    result = self._do(number, lane, job)
            except BaseException as error:  # noqa: BLE001 - the actor must not go on without it
                done = self._failed
                result = error
            # The loop may be closed when a job returns after the deployment was stopped.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._deliver, done, result)
        lane.close()

    def _do(self, number: int, lane: DatabaseLane, job: jobs.Job) -> Any:
        if isinstance(job, jobs.Run) and self._marks is not None:
            marks, slots = self._marks
            marks.set(slots[number], mark_of(job.command))
            result = lane.do(job)
            marks.clear(slots[number])
            return result
        result = lane.do(job)
        first = job.then(result) if isinstance(job, jobs.Begin) else None
        return result.with_result(self._do(number, lane, first)) if first else result

    def _deliver(self, done: Callable[[Any], None], result: Any) -> None:
        if isinstance(result, jobs.Failure) and result.cause is jobs.FailureCause.UNREACHABLE:
            self._make_room()
        if not self._is_closed:
            done(result)
