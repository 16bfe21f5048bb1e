"""Stops a write that a handler is about to commit on a psycopg connection of its own.

psycopg's synchronous and asynchronous classes share the generators that are patched here.
"""

# ruff: noqa: SLF001 - only these private generators see every statement and every commit

import re
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import cache, wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

import psycopg
from psycopg._cursor_base import BaseCursor
from psycopg.pq import TransactionStatus

from .. import patches
from ..loan import Loan
from ..silence.activity import is_followed
from ..watched_threads import guarded_loan, refuse_outside_write
from .write_statements import WriteFinder, statements_in

_Steps = Generator[Any, Any, Any]

# Row locks, sequences and temporary tables also give a transaction its id, and a statement that
# finds no row also locks its table.
_HAS_WRITTEN: Final = """
SELECT 1 FROM pg_catalog.pg_locks
WHERE pg_catalog.txid_current_if_assigned() IS NOT NULL AND pid = pg_catalog.pg_backend_pid()
    AND locktype = 'relation' AND mode NOT IN ('AccessShareLock', 'RowShareLock', 'SIReadLock')
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_class WHERE oid = relation AND (
        relpersistence = 't' OR mode = 'RowExclusiveLock' AND relkind <> 'f'
        AND current_setting('track_counts')::bool AND pg_stat_get_xact_tuples_inserted(oid)
            + pg_stat_get_xact_tuples_updated(oid) + pg_stat_get_xact_tuples_deleted(oid) = 0))"""
_BEGINS: Final = re.compile(r"begin\b|start transaction\b")
_COMMITS: Final = re.compile(r"(?:commit|end|prepare transaction)\b")
_ROLLS_BACK: Final = re.compile(r"(?:rollback|abort)\b(?!.* to )")
# These may write, and can run inside a transaction block.
_MAY_WRITE: Final = re.compile(
    r"[( ]*(?:insert|update|delete|merge|with|call|do|execute|explain|unknown)\b"
    r"|[( ]*(?:select|values)\b.*(?:\(| into )"
)
_WITHOUT_TRIAL: Final = (
    "_executemany_gen_pipeline",
    "_executemany_gen_no_pipeline",
    "_start_copy_gen",
    "_stream_send_gen",
)
_FINDERS: Final[WeakKeyDictionary[Any, WriteFinder]] = WeakKeyDictionary()
_send: Final = psycopg.BaseConnection._exec_command


@cache
def watch_psycopg() -> None:
    @wraps(_send)
    def command(connection: Any, text: Any, *values: Any, **options: Any) -> _Steps:
        steps = _send(connection, text, *values, **options)
        loan = _bypassed_loan(connection)
        return _checked(loan, connection, statements_in(text), steps) if loan else steps

    patches.install("psycopg:BaseConnection._exec_command", command)
    for name in ("_execute_gen", *_WITHOUT_TRIAL):
        watched = _watched(getattr(BaseCursor, name), has_trial=name not in _WITHOUT_TRIAL)
        patches.install(f"psycopg._cursor_base:BaseCursor.{name}", watched)


def _watched(own: Callable[..., _Steps], *, has_trial: bool) -> Callable[..., _Steps]:
    @wraps(own)
    def send(cursor: Any, query: Any, *values: Any, **options: Any) -> _Steps:
        steps = own(cursor, query, *values, **options)
        connection = cursor.connection
        if (loan := _bypassed_loan(connection)) is None:
            return steps
        statements = statements_in(query)
        if has_trial and _needs_trial(connection, statements):
            return _in_transaction(loan, connection, steps)
        return _checked(loan, connection, statements, steps)

    return send


def _bypassed_loan(connection: Any) -> Loan | None:
    """Only raytx's own connections, and those that it lends, are followed."""
    loan = guarded_loan()
    if loan is None or connection is loan.link.driver or is_followed(connection):
        return None
    return loan


def _needs_trial(connection: Any, statements: list[str]) -> bool:
    if len(statements) != 1 or connection._pipeline or not _commits_at_once(connection):
        return False
    return bool(_MAY_WRITE.match(statements[0]))


def _commits_at_once(connection: Any) -> bool:
    is_open = connection.pgconn.transaction_status in (
        TransactionStatus.INTRANS,
        TransactionStatus.INERROR,
    )
    return connection.autocommit and not (is_open or connection._num_transactions)


def _in_transaction(loan: Loan, connection: Any, steps: _Steps) -> _Steps:
    """Delay a statement's autocommit, so that the server can say whether it has written."""
    yield from _send(connection, "BEGIN")
    try:
        yield from steps
    except Exception:
        with suppress(psycopg.Error):
            yield from _send(connection, "ROLLBACK")
        raise
    if (yield from _has_written(connection)):
        yield from _refuse(loan, connection)
    yield from _send(connection, "COMMIT")


def _checked(loan: Loan, connection: Any, statements: list[str], steps: _Steps) -> _Steps:
    """Ask the server about earlier statements, and judge these by their words."""
    finder = _FINDERS.setdefault(connection, WriteFinder())
    commits_at_once = _commits_at_once(connection)
    # A pipeline gives no answer in time, so only the words of its statements count.
    if not connection._pipeline:
        commits = any(map(_COMMITS.match, statements))
        if commits or connection.pgconn.transaction_status == TransactionStatus.IDLE:
            finder.has_written = yield from _has_written(connection)
    for statement in statements:
        finder.note(statement)
        if _BEGINS.match(statement):
            commits_at_once = False
        elif _COMMITS.match(statement) and finder.has_written:
            yield from _refuse(loan, connection)
        elif _COMMITS.match(statement) or _ROLLS_BACK.match(statement):
            finder.has_written = False
            commits_at_once = True
    if commits_at_once and finder.has_written:
        yield from _refuse(loan, connection)
    return (yield from steps)


def _has_written(connection: Any) -> Generator[Any, Any, bool]:
    if connection.pgconn.transaction_status != TransactionStatus.INTRANS:
        return False
    result = yield from _send(connection, _HAS_WRITTEN)
    return bool(result and result.ntuples)


def _refuse(loan: Loan, connection: Any) -> _Steps:
    _FINDERS.setdefault(connection, WriteFinder()).has_written = False
    if connection.pgconn.transaction_status != TransactionStatus.IDLE:
        yield from _send(connection, "ROLLBACK")
    refuse_outside_write(loan)
