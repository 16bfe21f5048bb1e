"""Follows a handler into the threads to which it gives work, in order to notice their writes."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, partial, wraps
from threading import Event, Thread, local
from typing import Any, Final

from .loan import Loan

# Unlike `LOAN`, this also reaches threads that get no copy of the handler's context.
WATCHED: Final[ContextVar[Loan | None]] = ContextVar("raytx_watched", default=None)
_THREAD: Final = local()


@cache
def watch_threads() -> None:
    """Pass `WATCHED` on to the threads that a handler starts, and to its jobs in a pool."""
    own_start = Thread.start
    own_submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(own_start)
    def start(thread: Any) -> None:
        if (loan := WATCHED.get()) and not loan.has_ended:
            # A subclass may be the worker of a pool, which runs one job after another.
            thread.run = partial(_as_job if type(thread) is Thread else watching, loan, thread.run)
        own_start(thread)

    @wraps(own_submit)
    def submit(pool: Any, job: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        if (loan := WATCHED.get()) is None:
            return own_submit(pool, job, *values, **options)
        # The pool may start a thread now, which will also run the jobs of other code.
        return watching(None, own_submit, pool, _as_job, loan, job, *values, **options)

    Thread.start = start  # type: ignore[method-assign,assignment]
    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign]


def watching(loan: Loan | None, call: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
    token = WATCHED.set(loan)
    try:
        return call(*values, **options)
    finally:
        WATCHED.reset(token)


def running_job() -> Event | None:
    """Return an event that is set when the work that a handler has given to this thread ends."""
    return getattr(_THREAD, "job", None)


def _as_job(loan: Loan, call: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
    _THREAD.job = ended = Event()
    try:
        return watching(loan, call, *values, **options)
    finally:
        _THREAD.job = None
        ended.set()
