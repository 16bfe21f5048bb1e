"""Follows a handler into the threads to which it gives work, in order to notice their writes."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, partial, wraps
from threading import Event, Thread, current_thread, local
from typing import Any, Final, NoReturn

from ..hazards.rules import Hazard, tagged
from . import patches
from .app_errors import HazardError, whole_stack
from .loan import ABANDONED, LOAN, Loan

# Unlike `LOAN`, this also reaches threads that get no copy of the handler's context.
WATCHED: Final[ContextVar[Loan | None]] = ContextVar("raytx_watched", default=None)
# Receives the text of each statement that an ORM sends, while a callback is being observed.
LISTENER: Final[ContextVar[Callable[[str], None] | None]] = ContextVar("raytx_sql", default=None)
_THREAD: Final = local()
_MAY_SERVE_OTHERS: Final = "raytx_may_serve_others"
_IS_BACKGROUND: Final = "raytx_is_background"
_OTHER_CONNECTION: Final = (
    "a handler commits a write on a connection of its own, which an abort would not undo: write "
    "through the handler's `db`, or give the other database a service of its own"
)
_LATE_WRITE: Final = (
    "a thread writes after its handler has returned, which an abort would not undo, so the write "
    "was refused: write in the handler, or after the commit"
)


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
            if not vars(thread).get(_IS_BACKGROUND):
                thread.run = partial(_working_for, loan, thread.run)
        own_start(thread)

    @wraps(own_submit)
    def submit(pool: Any, job: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        if (loan := WATCHED.get()) is None:
            return own_submit(pool, job, *values, **options)
        run = _as_job if loan.owns_threads else watching
        if _is_handlers_work(loan):
            job = partial(_working_for, loan, job)
        # The pool may start a thread now, which will also run the jobs of other code.
        return watching(None, own_submit, pool, run, _inherited(), job, *values, **options)

    patches.install("threading:Thread.start", start)
    patches.install("concurrent.futures:ThreadPoolExecutor.submit", submit)


@cache
def note_background_threads() -> None:
    """Mark the threads that ask to be daemons. Any other only inherits that from raytx's thread."""
    own_init: Callable[..., None] = Thread.__init__
    own_daemon = vars(Thread)["daemon"]

    @wraps(own_init)
    def initialize(thread: Thread, *values: Any, **options: Any) -> None:
        own_init(thread, *values, **options)
        vars(thread)[_IS_BACKGROUND] = options.get("daemon")

    def set_daemon(thread: Thread, is_daemon: bool) -> None:  # noqa: FBT001 - a setter
        own_daemon.fset(thread, is_daemon)
        vars(thread)[_IS_BACKGROUND] = is_daemon

    patches.install("threading:Thread.__init__", initialize)
    patches.install("threading:Thread.daemon", own_daemon.setter(set_daemon))


def guarded_loan() -> Loan | None:
    """Return the loan of the handler whose work this is, if it may not write outside its step."""
    loan = WATCHED.get()
    if loan is None or not loan.lender.rules.refuses(Hazard.OUTSIDE_WRITE):
        return None
    return loan if _is_handlers_work(loan) else None


def refuse_outside_write(loan: Loan, text: str = _OTHER_CONNECTION) -> NoReturn:
    """Fail the step of a `guarded_loan`. Once its handler has returned, only the write can fail."""
    error = HazardError(_LATE_WRITE if loan.has_ended else text)
    error.ending = loan.lender.rules.how_to_allow(Hazard.OUTSIDE_WRITE)
    if not loan.has_ended:
        loan.failure = loan.failure or error
    elif loan.warn:
        loan.warn(tagged(Hazard.OUTSIDE_WRITE, _LATE_WRITE + loan.lender.locate(whole_stack())))
    raise error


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


def _is_handlers_work(loan: Loan) -> bool:
    return not loan.has_ended or getattr(_THREAD, "loan", None) is loan


def _working_for(loan: Loan, call: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
    _THREAD.loan = loan
    try:
        return call(*values, **options)
    finally:
        _THREAD.loan = None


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
