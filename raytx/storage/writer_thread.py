"""Run the jobs that write a database, one at a time, in a thread or on the event loop.

Handing a job to a thread and back wakes two threads, which costs more than a short job on a fast
disk. A job with few rows therefore runs on the event loop, as long as the preceding jobs were
quick. A job that turns out to be slow, because the disk stalls or a handler computes, blocks the
loop once. Later jobs then run in the thread again. Jobs that sync and jobs that do not are judged
separately, so a slow disk keeps only the syncs in the thread.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, NamedTuple

from raytx.telemetry.watchdog import ProgressCounter

# A job is quick when it takes at most this long.
QUICK_S = 0.002
# The same for a job without a sync. It waits for no disk, so the limit allows for a busy CPU.
QUICK_UNSYNCED_S = 0.01
# After this many consecutive quick jobs, in the thread or on the loop, the next short job runs on
# the loop.
QUICK_JOBS = 8
# A job is short when it writes at most this many records or messages.
SHORT_MAX = 16


class Job(NamedTuple):
    """Work for the thread or the loop; see `Writer.run`."""

    work: Callable[[], Any]
    done: Callable[[Any], None]
    short: bool
    writes: bool
    syncs: bool


class Writer:
    """Runs jobs in order, one at a time, for the event loop that creates it.

    `failed` receives any exception raised by a job or by the job's `done` callback. `failed` is
    called where the exception was raised, in the thread or on the loop. A failed job's `done` is
    skipped, but later jobs still run. `jobs` counts progress for the watchdog.
    """

    def __init__(self, name: str, failed: Callable[[BaseException], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._failed = failed
        self.jobs = ProgressCounter()
        self._waiting: deque[Job] = deque()
        self._busy = False
        self._closed = False
        self._on_loop = False
        # By `Job.syncs`.
        self._quick_in_a_row = {True: 0, False: 0}
        self._hand_over = self._start_thread(name)

    @property
    def thread(self) -> int:
        """The ident of the thread that is running the current job, or ran the last one."""
        return self._loop_thread if self._on_loop else self._thread.ident or 0

    def run[T](
        self,
        work: Callable[[], T],
        done: Callable[[T], None],
        *,
        short: bool = False,
        writes: bool = True,
        syncs: bool = True,
    ) -> None:
        """Queue `work` to run after this call returns; `done` receives the result on the loop.

        A `short` job (see `SHORT_MAX`) may run on the loop. Only jobs with `writes` set count as
        evidence of the disk's speed. `syncs` is the caller's forecast, and affects only speed.
        """
        self._waiting.append(Job(work, done, short, writes, syncs))
        if not self._busy:
            self._start_next()

    async def result[T](self, work: Callable[[], T]) -> T:
        """Run a job and return its result.

        If the job fails, this method never returns, and the process exits or stops serving.
        """
        future: asyncio.Future[T] = self._loop.create_future()
        self.run(work, lambda value: None if future.done() else future.set_result(value))
        return await future

    def call_on_loop(self, function: Callable[[], None]) -> None:
        self._loop.call_soon_threadsafe(function)

    def close(self) -> None:
        """Wait for the current job, then stop the thread; queued jobs are dropped."""
        self._closed = True
        self._hand_over(None)
        self._thread.join()

    def _start_thread(self, name: str) -> Callable[[Job | None], None]:
        """Start the thread, and return a function that submits a job; None stops the thread."""
        queue: SimpleQueue[Job | None] = SimpleQueue()
        self._thread = threading.Thread(
            target=self._run_in_thread, args=(queue,), name=name, daemon=True
        )
        self._thread.start()
        return queue.put

    def _start_next(self) -> None:
        if self._closed or not self._waiting:
            self._busy = False
            return
        self._busy = True
        job = self._waiting.popleft()
        self._on_loop = job.short and self._will_be_quick(job)
        if self._on_loop:
            # Defer the job, because the caller of `run` is not ready for the job's result yet.
            self._loop.call_soon(self._run_on_loop, job)
        else:
            self._hand_over(job)

    def _will_be_quick(self, job: Job) -> bool:
        return self._quick_in_a_row[job.syncs] >= QUICK_JOBS

    def _run_on_loop(self, job: Job) -> None:
        if self._closed:
            return
        try:
            value = self._timed(job)
        except BaseException as error:  # noqa: BLE001 - the owner decides what an error means
            self._failed(error)
            self._start_next()
        else:
            self._finish(job, value)

    def _run_in_thread(self, queue: SimpleQueue[Job | None]) -> None:
        while (job := queue.get()) is not None:
            try:
                value = self._timed(job)
            except BaseException as error:  # noqa: BLE001 - the owner decides what an error means
                self._failed(error)
                self._loop.call_soon_threadsafe(self._start_next)
            else:
                self._loop.call_soon_threadsafe(self._finish, job, value)

    def _timed(self, job: Job) -> Any:
        began_s = time.perf_counter()
        try:
            with self.jobs:
                return job.work()
        finally:
            if job.writes:
                limit_s = QUICK_S if job.syncs else QUICK_UNSYNCED_S
                quick = self._quick_in_a_row
                is_quick = time.perf_counter() - began_s <= limit_s
                quick[job.syncs] = quick[job.syncs] + 1 if is_quick else 0

    def _finish(self, job: Job, value: Any) -> None:
        # Start the next job first, so that the next job does not wait for this job's callback.
        self._start_next()
        try:
            job.done(value)
        except BaseException as error:  # noqa: BLE001 - the loop would only log it and go on
            self._failed(error)
