"""The writer of an actor that shares its process with other actors.

All threads here share one interpreter lock, so a thread helps only with jobs that wait, such as a
commit on a slow disk. Short jobs therefore run on the event loop until they are seen to wait. The
time that a job takes in the thread says little, because it includes waiting for that lock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any

from raytx.deploy.in_process.loop import ActorEnded, Lifetime
from raytx.storage.sqlite.forks import FORK_GATE
from raytx.storage.writer_thread import QUICK_JOBS, QUICK_S, Job, Writer

# Jobs move to the thread when those that waited outnumber the others by this much.
WAITS_MAX = 4
# A job that takes this long moves the next jobs to the thread at once.
SLOW_S = 0.1
# After this many jobs in the thread, the loop is tried again.
THREAD_JOBS = 64


class ActorWriter(Writer):
    """A writer whose jobs run in the actor's context, and only until the actor has ended.

    All threads here share one interpreter lock, so a thread helps only with jobs that wait, such as
    a commit on a slow disk. Short jobs therefore run on the event loop until they are seen to wait.
    The time that a job takes in the thread says little, because it includes waiting for that lock.
    """

    def __init__(self, name: str, failed: Callable[[BaseException], None], owner: Lifetime) -> None:
        self._owner = owner
        self._context = copy_context()
        # Both are kept by `Job.syncs`.
        self._waits = {True: 0, False: 0}
        self._thread_jobs_left = {True: QUICK_JOBS, False: QUICK_JOBS}
        super().__init__(name, partial(_report, owner, failed))

    @property
    def own_thread(self) -> threading.Thread:
        return self._thread

    def stop(self) -> None:
        """Drop the queued jobs, and let the thread exit after its current job."""
        self._closed = True
        self._hand_over(None)

    def _will_be_quick(self, job: Job) -> bool:
        return self._thread_jobs_left[job.syncs] <= 0

    def _run_in_thread(self, queue: SimpleQueue[Job | None]) -> None:
        # The loop may be closed when a job returns long after the deployment was stopped.
        with suppress(RuntimeError):
            self._context.run(super()._run_in_thread, queue)

    def _timed(self, job: Job) -> Any:
        if self._owner.is_over:
            raise ActorEnded
        began_s = time.perf_counter()
        began_cpu_s = time.thread_time()
        # A fork pauses the loop itself.
        with nullcontext() if self._on_loop else FORK_GATE, self.jobs:
            value = job.work()
        took_s = time.perf_counter() - began_s
        kind = job.syncs
        if not self._on_loop:
            self._thread_jobs_left[kind] -= 1
        elif took_s > QUICK_S and took_s - (time.thread_time() - began_cpu_s) > QUICK_S:
            self._waits[kind] += 1
        elif job.writes:
            self._waits[kind] = max(self._waits[kind] - 1, 0)
        if self._waits[kind] >= WAITS_MAX or (took_s > SLOW_S and job.short):
            self._waits[kind] = 0
            self._thread_jobs_left[kind] = THREAD_JOBS
        return value

    def _finish(self, job: Job, value: Any) -> None:
        if not self._owner.is_over:
            super()._finish(job, value)


def _report(owner: Lifetime, failed: Callable[[BaseException], None], error: BaseException) -> None:
    if not owner.is_over:
        with suppress(ActorEnded):
            failed(error)
