"""The threads on which the plain `def` handlers of all providers in this process run.

This module also looks after Django's connections on the threads of external calls, where no request
ever ends. Nothing here imports Django, and no error of this housekeeping may change a call's
outcome.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial, wraps
from typing import Any, Final

from raytx.lending.concurrency.daemon_pool import DaemonPool
from raytx.lending.concurrency.forks import after_fork

# A thread waits this long for another call, because SDKs keep their connections per thread.
IDLE_S_MAX = 5.0
# The callers limit the number of jobs.
HANDLER_THREADS: Final = DaemonPool(
    "raytx-calls-plain",
    idle_s=IDLE_S_MAX,
    on_exit=lambda: close_django_connections(),  # noqa: PLW0108 - defined below
)
after_fork(HANDLER_THREADS.forget_threads)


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
