"""Group commit for the log: requests that arrive during a commit share the next commit.

An append that arrives while nothing is being written starts at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, unreachable_error
from raytx.histogram import Histogram
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.runtime.actor import Process
from raytx.storage.tables import StoreFullError, StoreRejectedError
from raytx.storage.writer_thread import SHORT_MAX
from raytx.telemetry.event_log import log_event
from raytx.telemetry.watchdog import ProgressCounter
from raytx.wire.log_messages import AppendReply, AppendRequest


class _Group:
    """Work that is written together: one commit for each job, then one commit for all appends."""

    def __init__(self) -> None:
        self.jobs: list[tuple[Callable[[LogStore], Any], asyncio.Future[Any]]] = []
        self.requests: list[AppendRequest] = []
        self.waiting: list[asyncio.Future[AppendReply]] = []

    @property
    def short(self) -> bool:
        return not self.jobs and sum(len(request.records) for request in self.requests) <= SHORT_MAX


class LogWriter:
    """Runs all writes to a log, one group at a time; use it from one event loop.

    `failed` is called, in the writer's thread or on the loop, after an error that leaves a group's
    outcome unknown. `failed` must exit the process, because some callers will get no answer and
    nothing more will be written. On a full disk, futures fail with E_UNREACHABLE, and the same
    request can be retried.
    """

    def __init__(
        self,
        store: LogStore,
        failed: Callable[[BaseException], None],
        process: Process | None = None,
    ) -> None:
        self._store = store
        self._process = process or Process()
        self.appended = 0
        self.records = Histogram()
        self._loop = asyncio.get_running_loop()
        self._next = _Group()
        self._busy = False
        self._writer = self._process.make_writer("log-writer", failed)

    @property
    def jobs(self) -> ProgressCounter:
        """A progress counter for the watchdog, which rises with each job of a group."""
        return self._writer.jobs

    @property
    def thread(self) -> int:
        """The ident of the thread that is writing the current group, or wrote the last one."""
        return self._writer.thread

    @property
    def waiting(self) -> int:
        """Appends and jobs that wait for the next group."""
        return len(self._next.requests) + len(self._next.jobs)

    def append(self, request: AppendRequest) -> asyncio.Future[AppendReply]:
        """Append a request together with other waiting requests, and reply after the commit."""
        future: asyncio.Future[AppendReply] = self._loop.create_future()
        self._next.requests.append(request)
        self._next.waiting.append(future)
        self._start_next()
        return future

    def call[T](self, job: Callable[[LogStore], T]) -> asyncio.Future[T]:
        """Run a function of the store as part of the next group."""
        future: asyncio.Future[T] = self._loop.create_future()
        self._next.jobs.append((job, future))
        self._start_next()
        return future

    def close(self) -> None:
        """Wait for the current group, then close the log."""
        self._writer.close()
        self._store.close()

    def _start_next(self) -> None:
        if not self._busy and (self._next.jobs or self._next.requests):
            group = self._next
            self._next = _Group()
            self._busy = True
            # A write that may wait for a server must not block the event loop.
            short = group.short and not self._store.tables.is_remote
            self._writer.run(partial(self._write, group), self._answer, short=short)

    def _write(self, group: _Group) -> list[tuple[asyncio.Future[Any], Any]]:
        answers: list[tuple[asyncio.Future[Any], Any]] = [
            (future, self._work(partial(job, self._store))) for job, future in group.jobs
        ]
        if group.requests:
            now_ms = self._process.wall_ms()
            replies = self._work(partial(self._store.append, group.requests, now_ms))
            if isinstance(replies, IndefiniteError):
                replies = [replies] * len(group.waiting)
            else:
                self.appended += len(replies)
                self.records.observe(sum(len(request.records) for request in group.requests))
            answers += zip(group.waiting, replies, strict=True)
        return answers

    def _work(self, work: Callable[[], Any]) -> Any:
        """Run some work; if the disk is full or the server rejects it, return the error.

        Unlike a failed fsync, a write to a full disk leaves no page wrongly marked clean, and the
        store has reloaded its in-memory state. The log can therefore continue once there is room.
        """
        self._writer.jobs.step()
        try:
            return work()
        except StoreFullError as error:
            log_event("disk_full", level="ERROR", code=ErrorCode.UNREACHABLE, message=str(error))
            return unreachable_error("the transaction log's disk is full: free some space")
        except StoreRejectedError as error:
            return DefiniteError(ErrorCode.DATA_DIR, str(error))

    def _answer(self, answers: list[tuple[asyncio.Future[Any], Any]]) -> None:
        self._busy = False
        self._start_next()
        for future, answer in answers:
            # The future has been cancelled if its caller stopped waiting.
            if future.done():
                continue
            if isinstance(answer, DefiniteError | IndefiniteError):
                future.set_exception(answer)
            else:
                future.set_result(answer)
