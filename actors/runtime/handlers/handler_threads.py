"""The threads on which the plain `def` handlers of all providers in this process run.

This module also looks after Django's connections on the threads of external calls, where no request
ever ends. Nothing here imports Django, and no error of this housekeeping may change a call's
outcome.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial, wraps
from queue import Empty, SimpleQueue
from typing import Any, Final

from raytx.lending.concurrency.forks import after_fork
from raytx.orchestrator.rpc.late_executor import settle

# A thread waits this long for another call, because SDKs keep their connections per thread.
IDLE_S_MAX = 5.0

_Job = Callable[[], None]


class HandlerThreads(Executor):
    """Runs each job at once, on an idle thread or a new one. The callers limit the number of jobs.

    Unlike those of Python's own pool, these threads end when they are idle, and the interpreter
    does not wait for them when it exits.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # The inboxes of the idle threads. The newest is used first, so that the others can end.
        self._idle: list[SimpleQueue[_Job]] = []

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        job = partial(settle, future, partial(function, *args, **kwargs))
        with self._lock:
            if self._idle:
                self._idle.pop().put(job)
                return future
        inbox = SimpleQueue[_Job]()
        inbox.put(job)
        threading.Thread(
            target=self._serve, args=(inbox,), name="raytx-calls-plain", daemon=True
        ).start()
        return future

    def _serve(self, inbox: SimpleQueue[_Job]) -> None:
        while job := self._next_job(inbox):
            job()
            del job
            with self._lock:
                self._idle.append(inbox)
        close_django_connections()

    def _next_job(self, inbox: SimpleQueue[_Job]) -> _Job | None:
        try:
            return inbox.get(timeout=IDLE_S_MAX)
        except Empty:
            with self._lock:
                if not inbox.empty():
                    return inbox.get()
                self._idle.remove(inbox)
                return None


HANDLER_THREADS: Final = HandlerThreads()
# Threads do not survive a fork.
after_fork(HANDLER_THREADS.__init__)  # type: ignore[misc]


def on_thread(handler: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """Turn a blocking handler into an `async def` one. A cancel leaves its thread running."""

    @wraps(handler)
    async def call(*arguments: Any) -> Any:
        work = partial(copy_context().run, _outcome_of, handler, arguments)
        returned, error = await asyncio.get_running_loop().run_in_executor(HANDLER_THREADS, work)
        if error is None:
            return returned
        try:
            raise error
        finally:
            # Avoid a reference cycle, since the error's traceback refers to this frame.
            del error

    return call


def _outcome_of(
    handler: Callable[..., Any], arguments: tuple[Any, ...]
) -> tuple[Any, BaseException | None]:
    """Return the error too, because asyncio replaces some errors and hangs on `StopIteration`."""
    try:
        with as_django_request():
            return handler(*arguments), None
    except BaseException as error:  # noqa: BLE001 - the caller raises it
        return None, error


@contextmanager
def as_django_request() -> Iterator[None]:
    """Close this thread's old and broken connections before and after the block."""
    _close_if_due()
    try:
        yield
    finally:
        _close_if_due()


def close_django_connections() -> None:
    """Close even the persistent connections of a thread that is about to end."""
    _for_each(lambda connection: connection.close())


def close_broken_django_connections() -> None:
    """Use this on a thread whose jobs may share a cursor, as those of the asynchronous ORM do."""
    _for_each(_close_if_broken)


def _close_if_due() -> None:
    _for_each(lambda connection: connection.close_if_unusable_or_obsolete())


def _close_if_broken(connection: Any) -> None:
    if connection.errors_occurred and not connection.is_usable():
        connection.close()


def _for_each(act: Callable[[Any], object]) -> None:
    if django := sys.modules.get("django.db"):
        # Django may have been imported without settings.
        with suppress(Exception):
            for connection in django.connections.all(initialized_only=True):
                act(connection)
