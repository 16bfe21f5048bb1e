"""Notices a write that a handler commits through a SQLAlchemy engine outside its step.

It also notices a read that misses the flow's writes, and corrects it if the handler is confined.
"""

import re
import sys
from contextlib import closing, suppress
from functools import cache, wraps
from typing import Any, Final
from weakref import WeakSet

from ..hazards.rules import Hazard
from . import patches
from .app_errors import whole_stack
from .loan import LOAN, Loan
from .reads.fresh_rows import cursor_for
from .reads.stale_reads import OutsideRead, check_read
from .watched_threads import (
    LISTENER,
    WATCHED,
    guarded_loan,
    refuse_abandoned_work,
    refuse_outside_write,
)

# Only PostgreSQL says whether a transaction has written, and it cannot do so in autocommit mode.
WRITE: Final = re.compile(
    r"(?:^|[;()]|\*/)\s*(?:insert|update|delete|merge|replace|truncate|create|alter|drop|call|do)\s"
    r"|^\s*copy\s+[^(\s].*\sfrom\s",
    re.IGNORECASE | re.MULTILINE,
)
_COMMIT: Final = re.compile(r"(?:^|;)\s*commit\b|^\s*end\b", re.IGNORECASE)
_ESCAPED: Final = "a handler commits a write outside its step, which an abort would not undo"
_FOR_THREAD: Final = "write in the handler's own thread, or use contextvars.copy_context().run"
_FOR_NAMED: Final = "use the service's `engine`, or give the other database a service of its own"
_FOR_UNNAMED: Final = "name the engine in the attribute `engine` of a DatabaseService"
_FOR_REQUEST: Final = (
    "use the engine that Join has received, hand work to threads with asyncio.to_thread or "
    "contextvars.copy_context().run, or postpone it with raytx_web.after_commit"
)
_OTHER_ENGINE: Final = (
    "the app reads the table {} through another engine, which cannot see the flow's writes to it: "
    "read through Join's engine or, if they have the same driver, give Join both, as in "
    "engine=[primary, replica]"
)
_OTHER_THREAD: Final = (
    "the app reads the table {} on a connection that cannot see the flow's writes to it: connect "
    "within the request, and hand work to threads with asyncio.to_thread or "
    "contextvars.copy_context().run"
)
_WRITERS: Final[WeakSet[Any]] = WeakSet()
_LISTENED: Final[WeakSet[Any]] = WeakSet()


class EscapedWriteError(Exception):
    """A handler was about to commit a write that an abort of its flow would not undo."""


def watch_engines() -> None:
    """Watch all engines, if the app has imported SQLAlchemy."""
    if sys.modules.get("sqlalchemy"):
        _listen()


@cache
def _listen() -> None:
    from sqlalchemy import engine, event  # noqa: PLC0415 - an extra

    own = engine.Connection._execute_context  # noqa: SLF001 - every statement passes through it

    # Listeners on all engines would slow every statement of the app down.
    @wraps(own)
    def execute(connection: Any, /, *values: Any, **options: Any) -> Any:
        may_matter = (LOAN.get() or WATCHED.get() or LISTENER.get()) and connection not in _LISTENED
        if may_matter and (LISTENER.get() or _bypassed_loan(connection)):
            _LISTENED.add(connection)
            event.listen(connection, "before_cursor_execute", _before_statement)
            event.listen(connection, "after_cursor_execute", _after_statement, named=True)
            event.listen(connection, "commit", _before_commit)
            event.listen(connection, "prepare_twophase", _before_prepare)
            event.listen(connection, "rollback", _before_rollback)
        return own(connection, *values, **options)

    patches.install("sqlalchemy.engine:Connection._execute_context", execute)


def _before_statement(connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
    if listener := LISTENER.get():
        listener(statement)
    if (loan := _bypassed_loan(connection)) is None:
        return
    if judge := loan.lender.judge_outside:
        judge(loan, connection.dialect.name, connection.engine.url.database, statement)
        return
    commits = _COMMIT.search(statement)
    if WRITE.search(statement):
        if commits or getattr(connection.connection, "autocommit", False) is True:
            _report(loan, connection)
        elif connection._is_autocommit_isolation():  # noqa: SLF001 - drivers differ in how they show it
            # Some drivers, such as SQLite's, do not show this mode on their connections.
            advice = _FOR_REQUEST if loan.lender.confines_handler else _FOR_NAMED
            loan.meet(Hazard.OUTSIDE_WRITE, f"{_ESCAPED}: {advice}")
        _WRITERS.add(connection)
    elif commits:
        _before_commit(connection)


def _after_statement(conn: Any, statement: str, parameters: Any, **details: Any) -> None:
    loan = _bypassed_loan(conn)
    if not loan or loan.has_ended or details["executemany"] or conn.dialect.name != "postgresql":
        return
    if getattr(details["context"], "no_parameters", False):
        parameters = parameters or None
    if loan.lender.judge_outside:
        return
    if not loan.lender.confines_handler:
        check_read(loan, conn.connection, statement, parameters)
        return
    read = OutsideRead(loan, conn.connection, statement, parameters)
    if read.written_tables:
        _correct(read, conn.engine, details["context"])


def _correct(read: OutsideRead, engine: Any, context: Any) -> None:
    engines = getattr(read.loan.link, "engines", [])
    is_lent = any(one.pool is engine.pool for one in engines)
    advice = (_OTHER_THREAD if is_lent else _OTHER_ENGINE).format(read.written_tables[0])
    is_same = bool(engines) and all(
        getattr(engine.dialect, name, None) == getattr(engines[0].dialect, name, None)
        for name in ("driver", "is_async", "_json_deserializer")
    )
    context.cursor = cursor_for(read, context.cursor, advice, has_same_driver=is_same)


def _before_rollback(connection: Any) -> None:
    _WRITERS.discard(connection)


def _before_prepare(connection: Any, _xid: object) -> None:
    _before_commit(connection)


def _before_commit(connection: Any) -> None:
    loan = _bypassed_loan(connection)
    if loan and not loan.lender.judge_outside and _has_written(connection):
        _WRITERS.discard(connection)
        _report(loan, connection)


def _bypassed_loan(connection: Any) -> Loan | None:
    loan = LOAN.get()
    if loan is None and (watched := WATCHED.get()):
        is_over = watched.has_ended and not (watched.lender.confines_handler or guarded_loan())
        loan = None if is_over else watched
    if loan is None or loan.warn is None or connection.invalidated:
        return None
    return None if hasattr(connection.connection, "borrower") else loan


def _has_written(connection: Any) -> bool:
    if connection.dialect.name != "postgresql":
        return connection in _WRITERS
    # A transaction that has failed commits nothing.
    with suppress(connection.dialect.dbapi.Error), closing(connection.connection.cursor()) as own:
        own.execute("SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL")
        return own.fetchone() is not None
    return False


def _report(loan: Loan, connection: Any) -> None:
    is_confined = loan.lender.confines_handler
    is_named = getattr(loan.link, "is_named", False)
    # No app can allow these, because it has named the engine through which it means to write.
    is_refused = not loan.has_ended if is_confined else is_named and LOAN.get() is loan
    is_strict = loan.lender.rules.refuses(Hazard.OUTSIDE_WRITE) and not loan.has_ended
    is_late = loan.has_ended and not is_confined and guarded_loan() is loan
    if is_refused or is_strict or is_late or loan.is_abandoned:
        # SQLAlchemy rolls back after a failed prepare, but not after a failed commit.
        with suppress(connection.dialect.dbapi.ProgrammingError):
            connection.connection.rollback()
    if loan.is_abandoned:
        refuse_abandoned_work()
    if is_late:
        refuse_outside_write(loan)
    what = _ESCAPED + loan.lender.locate(whole_stack())
    if is_refused:
        loan.failure = EscapedWriteError(f"{what}: {_FOR_REQUEST if is_confined else _FOR_NAMED}")
        raise loan.failure
    assert loan.warn is not None
    if is_confined:
        loan.warn(f"{what}: {_FOR_REQUEST}")
    else:
        loan.meet(Hazard.OUTSIDE_WRITE, f"{_ESCAPED}: {_FOR_THREAD if is_named else _FOR_UNNAMED}")
