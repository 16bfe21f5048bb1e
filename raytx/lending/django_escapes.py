"""Notices the statements that Django sends on another connection than the lent one.

A write goes unnoticed in an existing thread that takes its work from one of the app's own queues.
"""

import asyncio
import threading
from contextlib import suppress
from functools import cache, partial, wraps
from string.templatelib import Template
from typing import Any, Final

from asgiref.sync import SyncToAsync
from django.db.backends.utils import CursorWrapper

from ..hazards.rules import Hazard
from . import patches
from .app_errors import whole_stack
from .loan import LOAN, Loan
from .reads.fresh_rows import cursor_for
from .reads.stale_reads import OutsideRead, check_read
from .settings.session_state import only_reads
from .statements import Effect, text_of
from .watched_threads import (
    LISTENER,
    WATCHED,
    guarded_loan,
    refuse_abandoned_work,
    refuse_outside_write,
    watch_threads,
)

_ELSEWHERE: Final = (
    "Django uses another connection than the step's, in a thread or through its asynchronous ORM, "
    "so it would {}: call asynchronous code with asgiref's async_to_sync, and use the ORM only in "
    "the handler's thread, without create_connection"
)
_OTHER_ALIAS: Final = (
    "Django would write to the database alias {!r}, which an abort would not undo: do that in a "
    "callback after the commit, or in a service of its own"
)
_STALE: Final = (
    "Django reads the table {} through the alias {!r}, which cannot see the flow's writes to it: "
    "give Join alias={}"
)
_LOCKS_OUT_READERS: Final = """SELECT 1 FROM pg_locks
WHERE pid = pg_backend_pid() AND locktype = 'relation' AND mode = 'AccessExclusiveLock'"""
_IN_THREAD: Final = (
    "a handler's own thread or connection writes outside its step, which an abort would not "
    "undo{}: use the ORM in the handler's own thread, or in an on_commit callback"
)
_NOT_LENT: Final = (
    "Django writes on a connection of its own, which an abort would not undo: derive the service "
    "from DjangoService"
)


@cache
def watch_other_connections() -> None:
    """Check Django's other connections wherever `WATCHED` is set."""
    own = CursorWrapper._execute_with_wrappers  # noqa: SLF001 - `execute_wrapper` is per thread

    @wraps(own)
    def execute(cursor: Any, sql: object, params: Any, *values: Any, **options: Any) -> Any:
        if listener := LISTENER.get():
            listener(text_of(sql))
        loan = WATCHED.get()
        used = cursor.db.connection
        if not loan or used is loan.link.driver or hasattr(used, "borrower"):
            return own(cursor, sql, params, *values, **options)
        if judge := loan.lender.judge_outside:
            judge(loan, cursor.db.vendor, cursor.db.settings_dict["NAME"], text_of(sql))
            return own(cursor, sql, params, *values, **options)
        is_checked = _check(loan, cursor.db.alias, text_of(sql))
        if is_checked and cursor.db.vendor == "postgresql" and not options.get("many"):
            # The app's own wrappers may still rewrite the statement.
            options["executor"] = partial(_read, loan, cursor, options["executor"])
        return own(cursor, sql, params, *values, **options)

    patches.install("django.db.backends.utils:CursorWrapper._execute_with_wrappers", execute)
    watch_threads()


def _check(loan: Loan, alias: str, text: str) -> bool:
    """Judge a write, and return whether a read must be checked too."""
    effects = loan.effects_of(text)
    is_confined = loan.lender.confines_handler
    writes = Effect.WRITES in effects and Effect.NESTS not in effects
    if writes and loan.is_abandoned:
        refuse_abandoned_work()
    if loan.has_ended:
        if writes and not is_confined and guarded_loan():
            refuse_outside_write(loan)
        if writes and loan.warn and is_confined:
            loan.warn(_IN_THREAD.format(loan.lender.locate(whole_stack())))
        return False
    if not _must_stay_inside(loan):
        if writes:
            loan.meet(Hazard.OUTSIDE_WRITE, _IN_THREAD.format("") if loan.unmanaged else _NOT_LENT)
        return not writes
    if _is_lent(loan, alias):
        _allow_only_queries(loan, text, changes=writes or Effect.LOCKS in effects)
    elif writes:
        loan.refuse(_OTHER_ALIAS.format(alias))
    return True


def _must_stay_inside(loan: Loan) -> bool:
    """A service may allow a write that it starts on purpose, but not one that Django has moved."""
    return loan.lender.confines_handler or (loan.owns_threads and _is_asynchronous_orm(loan))


def _is_lent(loan: Loan, alias: str) -> bool:
    return alias in getattr(loan.link, "aliases", [alias])


def _read(loan: Loan, cursor: Any, execute: Any, sql: Any, *values: Any) -> Any:
    result = execute(sql, *values)
    used = cursor.db.connection
    alias = cursor.db.alias
    text = _runnable_text(sql, used)
    if not _must_stay_inside(loan):
        check_read(loan, used, text, values[0])
        return result
    read = OutsideRead(loan, used, text, values[0])
    if not read.written_tables or (_is_lent(loan, alias) and read.has_same_rows):
        return result
    table = read.written_tables[0]
    if _is_lent(loan, alias):
        loan.refuse(_ELSEWHERE.format(f"miss the flow's writes to {table}"))
    advice = _STALE.format(table, alias, [*vars(loan.link)["aliases"], alias])
    cursor.cursor = cursor_for(read, cursor.cursor, advice, has_same_driver=True)
    # psycopg returns the cursor, and psycopg2 returns None.
    return result and cursor.cursor


def _is_asynchronous_orm(loan: Loan) -> bool:
    """Whether Django has switched connections by itself, because of an event loop."""
    if threading.current_thread() is loan.thread:
        with suppress(RuntimeError):
            return bool(asyncio.get_running_loop())
        return False
    return LOAN.get() is loan and hasattr(SyncToAsync.threadlocal, "main_event_loop")


def _allow_only_queries(loan: Loan, text: str, *, changes: bool) -> None:
    with loan.link.exclusive():
        if loan.has_ended:
            return
        if changes or not only_reads(loan.link, {text}):
            loan.refuse(_ELSEWHERE.format("write or lock outside the flow"))
        if loan.link.rows(_LOCKS_OUT_READERS):
            loan.refuse(_ELSEWHERE.format("risk waiting for a table that the flow has locked"))


def _runnable_text(sql: Any, connection: Any) -> str:
    """Unlike `text_of`, keep a query object's values, so that the query can be repeated."""
    if isinstance(sql, Template):
        from psycopg.sql import as_string  # noqa: PLC0415 - only psycopg 3.3 runs template strings

        return as_string(sql, connection)
    return sql.as_string(connection) if hasattr(sql, "as_string") else text_of(sql)
