"""Follows a handler into the threads to which it gives work, in order to notice their writes."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, partial, wraps
from threading import Event, Thread, current_thread, local
from typing import Any, Final, NoReturn

from . import patches
from .loan import ABANDONED, LOAN, Loan

# Unlike `LOAN`, this also reaches threads that get no copy of the handler's context.
WATCHED: Final[ContextVar[Loan | None]] = ContextVar("raytx_watched", default=None)
# Receives the text of each statement that an ORM sends, while a callback is being observed.
LISTENER: Final[ContextVar[Callable[[str], None] | None]] = ContextVar("raytx_sql", default=None)
_THREAD: Final = local()
_MAY_SERVE_OTHERS: Final = "raytx_may_serve_others"


@cache
def watch_threads() -> None:
    """Pass `WATCHED` on to the threads that a handler starts, and to its jobs in a pool."""
    own_start = Thread.start
    own_submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(own_start)
    def start(thread: Any) -> None:
        if (loan := _inherited()) and (loan.is_abandoned or not loan.has_ended):
            if thread.daemon:
                vars(thread)[_MAY_SERVE_OTHERS] = True
            # A subclass may be the worker of a pool, which runs one job after another.
            is_job = type(thread) is Thread and loan.owns_threads
            thread.run = partial(_as_job if is_job else watching, loan, thread.run)
        own_start(thread)

    @wraps(own_submit)
    def submit(pool: Any, job: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        if (loan := WATCHED.get()) is None:
            return own_submit(pool, job, *values, **options)
        run = _as_job if loan.owns_threads else watching
        # The pool may start a thread now, which will also run the jobs of other code.
        return watching(None, own_submit, pool, run, _inherited(), job, *values, **options)

    patches.install("threading:Thread.start", start)
    patches.install("concurrent.futures:ThreadPoolExecutor.submit", submit)


def watching(loan: Loan | None, call: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
    token = WATCHED.set(loan)
    try:
        return call(*values, **options)
    finally:
        WATCHED.reset(token)


def refuse_abandoned_work() -> NoReturn:
    """Raise in a thread of an abandoned loan, but only once if it may have other work."""
    if _may_serve_others():
        WATCHED.set(None)
    raise RuntimeError(ABANDONED)


def running_job() -> Event | None:
    """Return an event that is set when the work that a handler has given to this thread ends."""
    return getattr(_THREAD, "job", None)


def _may_serve_others() -> bool:
    """A daemon thread may be a scheduler or a queue's worker, which a handler has only started."""
    return hasattr(current_thread(), _MAY_SERVE_OTHERS) and LOAN.get() is None


def _inherited() -> Loan | None:
    loan = WATCHED.get()
    return None if loan and loan.is_abandoned and _may_serve_others() else loan


def _as_job(loan: Loan | None, call: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
    _THREAD.job = ended = Event()
    try:
        return watching(loan, call, *values, **options)
    finally:
        _THREAD.job = None
        ended.set()
