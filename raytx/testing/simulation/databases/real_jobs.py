"""Shares the runs on real databases between this process and its workers.

Each worker has a private server, because all runs give their prepared transactions the same names.
A job may run ahead of time, but has no effect until its result is taken. The report therefore
does not depend on the number of workers.
"""

from __future__ import annotations

import atexit
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, Future, wait
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from threading import RLock
from time import monotonic
from typing import Any, Final, NamedTuple

from raytx.app_code.user_code import Tracebacks, add_tracebacks, tracebacks_collected
from raytx.errors import OutsideCall
from raytx.testing.budget import checkpoint, deadline_s, limited, reporting_to
from raytx.testing.contract.databases.handler_errors import HandlerErrors
from raytx.testing.simulation.databases.real_databases import RealDatabases, Surveys
from raytx.testing.simulation.search import Worker, worker_pool
from raytx.testing.simulation.workload import Workload

# Both of these are sent to the workers, so they must be picklable.
type Work[T] = Callable[[Workload, RealDatabases], T]
Opening = Callable[[], AbstractContextManager[RealDatabases]]
# While this process waits for a worker, it looks for a Ctrl-C this often.
_LOOK_EVERY_S: Final = 0.1


class _Done(NamedTuple):
    """A job's value, with all else that it has found out."""

    value: Any
    tracebacks: Tracebacks
    errors: dict[str, HandlerErrors]
    surveys: Surveys
    notes: Sequence[str] = ()


@dataclass(eq=False, slots=True)
class Job[T]:
    """Some runs of one flow. `ahead` is set once they have begun ahead of time."""

    flow: str
    work: Work[T]
    until_s: float
    ahead: Future[_Done] | None = None


class _Needless(BaseException):
    """Ends a job whose result will never be taken."""


class RealJobs:
    """The jobs of one test.

    Attributes:
        real: opens this process's own databases at its first call, and returns them.
        processes: how many processes run jobs, including this one.
    """

    def __init__(self, real: Callable[[], RealDatabases]) -> None:
        self.real = real
        self.processes = 1
        self._notes: dict[str, None] = {}
        self._surveys: Surveys = {}
        # The pool's own thread gives a worker its next job, so the lock guards these three.
        self._lock = RLock()
        self._waiting = deque[Job[Any]]()
        self._idle = 0
        self._send: Callable[[Job[Any]], Future[_Done]]

    @contextmanager
    def with_workers(self, count: int, opening: Opening) -> Iterator[None]:
        """Start workers. Each takes jobs once it has opened its databases."""
        with worker_pool(count) as pool:
            self.processes += count
            self._send = partial(self._sent, pool, opening)
            for _ in range(count):
                opened = pool.submit(Worker.run, partial(_open_in_worker, opening))
                opened.add_done_callback(self._on_finished)
            try:
                yield
            finally:
                with self._lock:
                    self._waiting.clear()

    def submit[T](self, work: Iterable[tuple[str, Work[T]]]) -> list[Job[T]]:
        """Queue jobs, each after the name of its flow. They come before all that are waiting."""
        jobs = [Job(flow, one, deadline_s()) for flow, one in work]
        with self._lock:
            self._waiting.extendleft(reversed(jobs))
            self._dispatch()
        return jobs

    def results[T](
        self, jobs: Sequence[Job[T]], is_last: Callable[[T], bool] = lambda _value: False
    ) -> Iterator[T]:
        """Yield the jobs' values in order, up to the first for which `is_last` is true."""
        try:
            for number, job in enumerate(jobs):
                value = self._take(job, jobs[number + 1 :], is_last)
                yield value
                if is_last(value):
                    return
        finally:
            for job in jobs:
                self._claim(job)

    def notes(self) -> list[str]:
        """Say how the scratch databases differ from real ones, in the runs so far."""
        return list(dict.fromkeys(self.real().notes_on_databases()) | self._notes)

    def _take[T](self, job: Job[T], later: Sequence[Job[T]], is_last: Callable[[T], bool]) -> T:
        if not self._claim(job) and job.ahead is not None:
            self._work_until_done(job.ahead, later, is_last)
        checkpoint()
        # A job that has raised runs again, so that the error arises here, in order.
        done = _outcome(job.ahead) or self._run_here(job)
        add_tracebacks(done.tracebacks)
        for name, errors in done.errors.items():
            self.real().databases[name].errors.add(errors)
        self._notes |= dict.fromkeys(done.notes)
        value: T = done.value
        return value

    def _work_until_done[T](
        self, awaited: Future[_Done], later: Sequence[Job[T]], is_last: Callable[[T], bool]
    ) -> None:
        def end_if_needless(progress: str) -> None:
            # A line of progress comes only between two runs.
            if progress and (first := _outcome(awaited)) and is_last(first.value):
                raise _Needless

        for job in later:
            if not awaited.done() and self._claim(job):
                ignored = Exception, SystemExit, OutsideCall, _Needless
                with suppress(*ignored), tracebacks_collected(), reporting_to(end_if_needless):
                    done = self._run_here(job)
                    job.ahead = Future()
                    job.ahead.set_result(done)
        while not wait([awaited], _LOOK_EVERY_S).done:
            checkpoint()

    def _run_here(self, job: Job[Any]) -> _Done:
        done = _run(job.flow, job.work, job.until_s, self._surveys.copy(), self.real())
        self._surveys.update(done.surveys)
        return done

    def _claim(self, job: Job[Any]) -> bool:
        """Keep a job from the workers, and return False if it is too late for that."""
        with self._lock:
            if is_waiting := job in self._waiting:
                self._waiting.remove(job)
        return is_waiting

    def _dispatch(self) -> None:
        while self._idle and self._waiting:
            self._idle -= 1
            job = self._waiting.popleft()
            # The pool refuses jobs once a worker has died. They then run here.
            with suppress(RuntimeError):
                job.ahead = self._send(job)
                job.ahead.add_done_callback(self._on_finished)

    def _sent(self, pool: Executor, opening: Opening, job: Job[Any]) -> Future[_Done]:
        arguments = job.flow, job.work, job.until_s, self._surveys.copy()
        return pool.submit(Worker.run, partial(_run_in_worker, opening, *arguments))

    def _on_finished(self, future: Future[Any]) -> None:
        """After an error, a worker's databases may be in any state, so it is not replaced."""
        if future.cancelled() or future.exception():
            return
        if done := future.result():
            self._surveys.update(done.surveys)
        with self._lock:
            self._idle += 1
            self._dispatch()


def _outcome(future: Future[_Done] | None) -> _Done | None:
    if future is None or not future.done() or future.exception():
        return None
    return future.result()


def _run(flow: str, work: Work[Any], until_s: float, known: Surveys, real: RealDatabases) -> _Done:
    real.surveys.update(known)
    tracebacks: Tracebacks = {}
    try:
        with ExitStack() as stack:
            stack.enter_context(limited(until_s - monotonic()))
            tracebacks = stack.enter_context(tracebacks_collected())
            databases = real.databases.items()
            errors = {name: stack.enter_context(one.errors.apart()) for name, one in databases}
            value = work(real.workload_of(flow), real)
    except BaseException:
        add_tracebacks(tracebacks)
        raise
    return _Done(value, tracebacks, errors, real.surveys.copy())


class _OwnDatabases:
    """The databases of a worker process, which stay open until it exits."""

    real: RealDatabases | None = None

    @classmethod
    def opened(cls, opening: Opening) -> RealDatabases:
        if cls.real is None:
            stack = ExitStack()
            atexit.register(stack.close)
            cls.real = stack.enter_context(opening())
        return cls.real


def _open_in_worker(opening: Opening) -> None:
    _OwnDatabases.opened(opening)


def _run_in_worker(
    opening: Opening, flow: str, work: Work[Any], until_s: float, known: Surveys
) -> _Done:
    real = _OwnDatabases.opened(opening)
    return _run(flow, work, until_s, known, real)._replace(notes=real.notes_on_databases())
