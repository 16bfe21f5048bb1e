"""Readers of a store in PostgreSQL: each is a read-only transaction with one snapshot."""

import atexit
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from typing import Any, Final

import psycopg

from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.storage.postgres.connection import (
    PostgresConnection,
    PostgresSql,
    damaged,
    describe,
    may_pass,
    user_error,
)
from raytx.orchestrator.storage.postgres.histories import losses_as_restores
from raytx.orchestrator.storage.postgres.schema import find_store, read_catalog, read_meta
from raytx.orchestrator.storage.postgres.url import DatabaseUrl
from raytx.orchestrator.storage.restores import Restore
from raytx.orchestrator.storage.tables import LOG_KIND, Columns, StoreError, StoreSnapshot

FETCH_ROWS: Final = 1_000
# How many idle connections a process keeps. Connecting costs the server more than most reads.
IDLE_MAX: Final = 2
# Idle connections are kept per pid, because a forked child must not use its parent's.
_idle: dict[int, list[tuple[DatabaseUrl, PostgresConnection]]] = {}


class PostgresSnapshot(PostgresSql, StoreSnapshot):
    """A snapshot of a store, taken now or imported from the snapshot that `moment` names.

    Every method raises E_UNREACHABLE if the server does not answer.
    """

    def __init__(self, url: DatabaseUrl, kind: str, moment: str = "") -> None:
        self._url, self._kind, self._moment = url, kind, moment
        self._connection: PostgresConnection | None = None
        self._cursors = count()
        self.renew()

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        if self._connection is None:
            raise StoreError("the snapshot is closed")
        try:
            return self._connection.rows(self._with_missing(query), values)
        except psycopg.Error as error:
            raise (
                user_error(self._url, error) if may_pass(error) else StoreError(describe(error))
            ) from error

    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        cursor = f"rows_{next(self._cursors)}"
        self.rows(f"DECLARE {cursor} NO SCROLL CURSOR FOR {self._with_missing(query)}", values)
        while len(rows := self.rows(f"FETCH {FETCH_ROWS} FROM {cursor}")) == FETCH_ROWS:
            yield from rows
        self.rows(f"CLOSE {cursor}")
        yield from rows

    def renew(self) -> None:
        self.close()
        try:
            self._connection = connection = _borrow(self._url)
            store = find_store(connection, self._url, self._kind)
            # Lock before taking the snapshot, because a day dropped after the snapshot would look
            # empty.
            connection.script(
                "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; "
                "SET LOCAL idle_in_transaction_session_timeout = 0; "
                "SET LOCAL plan_cache_mode = force_custom_plan; SET LOCAL enable_seqscan = off; "
                f"LOCK TABLE {', '.join(store.by_day)} IN ACCESS SHARE MODE"
                + (f"; SET TRANSACTION SNAPSHOT '{self._moment}'" if self._moment else "")
            )
            self.meta = {**read_meta(connection, store), "uuid": store.uuid}
            self.prefix = store.prefix
            self._note_missing(store.missing_tables)
            # A migration may have committed between reading the catalog and taking the snapshot.
            if self._empty_tables and find_store(connection, self._url, self._kind) != store:
                self.renew()
        except BaseException as error:
            self.close()
            if isinstance(error, psycopg.Error):
                raise user_error(self._url, error) from error
            raise

    def failovers(self) -> list[Restore]:
        return losses_as_restores(self) if self._kind == LOG_KIND else []

    def export(self) -> tuple[DatabaseUrl, str]:
        return self._url, self.value("SELECT pg_export_snapshot()")

    def damaged(self, reason: str) -> DefiniteError:
        return damaged(f"{self._url.text} ({self._kind})", reason)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            _give_back(self._url, connection)


@contextmanager
def snapshots_of_all(url: DatabaseUrl) -> Iterator[dict[str, StoreSnapshot]]:
    with ExitStack() as stack:
        with borrowed(url) as connection:
            catalog = read_catalog(connection, url)
            tables = ", ".join(table for store in catalog.values() for table in store.by_day)
            connection.script(f"BEGIN; LOCK TABLE {tables} IN ACCESS SHARE MODE")
            moment = connection.value("SELECT pg_export_snapshot()")
            found: dict[str, StoreSnapshot] = {
                kind: stack.enter_context(closing(PostgresSnapshot(url, kind, moment)))
                for kind in catalog
            }
        yield found


@contextmanager
def borrowed(url: DatabaseUrl) -> Iterator[PostgresConnection]:
    """Borrow a connection for a few statements.

    Raises E_DATA_DIR if the server refuses the connection, and E_UNREACHABLE if the server does not
    answer.
    """
    try:
        connection = _borrow(url)
        try:
            yield connection
        finally:
            _give_back(url, connection)
    except psycopg.Error as error:
        raise user_error(url, error) from error


def login_problem(url: DatabaseUrl) -> str:
    """Open a new session, and return why that has failed, or ""."""
    try:
        PostgresConnection(url, "reader").close()
    except psycopg.Error as error:
        return user_error(url, error).message
    return ""


def _borrow(url: DatabaseUrl) -> PostgresConnection:
    for of, connection in _take_idle():
        # The server may have gone away while the connection was idle.
        with suppress(psycopg.Error):
            if of == url:
                connection.script("")
                return connection
        connection.close()
    return PostgresConnection(url, "reader")


def _give_back(url: DatabaseUrl, connection: PostgresConnection) -> None:
    idle = _idle.setdefault(os.getpid(), [])
    with suppress(psycopg.Error):
        connection.driver.rollback()
        if len(idle) < IDLE_MAX:
            idle.append((url, connection))
            return
    connection.close()


def _take_idle() -> Iterator[tuple[DatabaseUrl, PostgresConnection]]:
    """Take this process's idle connections one at a time; this is safe across threads."""
    with suppress(IndexError):
        while True:
            yield _idle.get(os.getpid(), []).pop()


@atexit.register
def _close_idle() -> None:
    for _, connection in _take_idle():
        connection.close()
