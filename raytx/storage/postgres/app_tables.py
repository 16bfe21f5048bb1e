"""A service's store whose write transactions also write the app's own tables.

The first handler of a round begins the database transaction, which starts by claiming the store's
next commit number. Such a transaction cannot simply be resent. After a lost connection, the claim
shows whether the transaction was committed. If it was not committed, `TransactionLostError` tells
the caller to run the handlers again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn

import psycopg

from raytx.storage.postgres.app_transaction import (
    READ_ONLY,
    ROLLBACK,
    AppTransaction,
    Timeouts,
    TransactionLostError,
)
from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.postgres.days import create_day
from raytx.storage.postgres.schema import find_store, read_catalog
from raytx.storage.postgres.service_tables import PostgresServiceTables

# This query builds two statements. The first restores all of the session's settings. The second
# restores only the settings that control when the server closes the session.
_SETTINGS: Final = """
SELECT 'SELECT ' || string_agg(one, ', '),
    'SELECT ' || string_agg(one, ', ') FILTER (WHERE name ~ '^(tcp|idle|transaction)_')
FROM pg_settings, format('set_config(%L, %L, false)', name, setting) one
WHERE source = 'session' AND name !~ '^transaction_(isolation|read_only|deferrable)'"""
# This shared lock blocks no one. It only shows a successor which session has a write transaction
# open.
_MARK: Final = "pg_advisory_xact_lock_shared('turns'::regclass::oid::int, {store})"
_END_MARKED: Final = """
SELECT pg_terminate_backend(pid) FROM pg_locks
WHERE locktype = 'advisory' AND classid = 'turns'::regclass AND objid::bigint = ? AND objsubid = 2
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (SELECT run FROM deployment) IN ('', ?)"""


class AppTables(PostgresServiceTables):
    _transaction: AppTransaction | None = None
    # Whether the session may still have the app's settings or an open app transaction.
    _is_lent = False

    def transaction(self, timeouts: Timeouts) -> AppTransaction:
        """Return the round's database transaction, which is begun on the first call."""
        if self._transaction is None:
            first = f"{self._claim_statement()}, {_MARK.format(store=self._store.number)}"
            self._transaction = self._lend(timeouts, first=first)
        return self._transaction

    def read[T](self, timeouts: Timeouts, query: Callable[..., T], *arguments: Any) -> T:
        """Call the app's code between rounds, in a read-only transaction with one snapshot.

        Raises `TransactionLostError` if the connection is lost.
        """
        transaction = self._lend(timeouts, mode=READ_ONLY)
        try:
            return transaction.call(query, *arguments)
        except psycopg.Error:
            if transaction.connection.driver.closed:
                raise TransactionLostError("lost its connection") from None
            raise
        finally:
            self._take_back(transaction)

    def commit(self, *, sync: bool = True) -> None:  # noqa: ARG002 - the port
        """Always sync, because the app's own tables cannot be redone."""
        super().commit()

    def rollback(self) -> None:
        super().rollback()
        transaction = self._transaction
        self._transaction = None
        if transaction is not None:
            self._take_back(transaction)

    def _lend(self, timeouts: Timeouts, **options: str) -> AppTransaction:
        def begin(connection: PostgresConnection) -> AppTransaction:
            self._is_lent = True
            return AppTransaction(connection, timeouts, self._kept_settings, **options)

        return self._call(begin)

    def _take_back(self, transaction: AppTransaction) -> None:
        transaction.rollback()
        self._is_lent = transaction.connection.driver.closed

    def _send_write(self, days: Sequence[int], decisions: int, arguments: Sequence[Any]) -> None:
        transaction = self._transaction
        self._transaction = None
        if transaction is None:
            super()._send_write(days, decisions, arguments)
            return

        def commit(connection: PostgresConnection) -> bool:
            if connection is not transaction.connection:
                return self._was_committed(connection)
            # Delete the claim made at the start of the transaction, because the SQL function claims
            # the number itself. Competing claims still wait for this transaction.
            transaction.finish(
                f"{self._own_settings}; DELETE FROM turns "  # noqa: S608 - numbers
                f"WHERE store = {self._store.number} AND number = {self._last_write + 1}"
            )
            for day in days:
                create_day(connection, self._store, day)
            connection.rows(self._function.call, [*self._claim(decisions), *arguments])
            connection.script("COMMIT")
            return True

        self._is_lent = False
        if not self._call(commit):
            raise TransactionLostError("was not committed")
        if days:
            self._call(self._read_meta)

    def _was_committed(self, connection: PostgresConnection) -> bool:
        """Return whether the write transaction was committed.

        This claims the transaction's number again, which waits until the first claim has committed
        or rolled back.
        """
        connection.script("BEGIN")
        is_free = connection.value(self._claim_statement())
        connection.script("ROLLBACK" if is_free else "COMMIT")
        return not is_free

    def _claim_statement(self) -> str:
        return f"SELECT claim({', '.join(map(str, self._claim(self._decisions)))})"

    def _take_over(self, connection: PostgresConnection, run: str) -> None:
        # Terminate the session of a frozen predecessor, because that session holds locks on its
        # claim and on the app's rows. A session of another role cannot be terminated, and keeps its
        # locks until `idle_in_transaction_session_timeout`.
        store = find_store(read_catalog(connection, self._url), self._url, self._kind)
        with suppress(psycopg.errors.InsufficientPrivilege):
            connection.rows(_END_MARKED, [store.number, run])
        super()._take_over(connection, run)

    def _give_up(self, connection: PostgresConnection) -> NoReturn:
        # The refused claim has left the connection in a failed transaction.
        connection.script(ROLLBACK)
        super()._give_up(connection)

    def _attempt[T](self, work: Callable[[PostgresConnection], T]) -> T:
        # Clean up after any exception, including a query's time limit, which can interrupt `read`
        # at any line.
        if self._is_lent:
            self._disconnect()
            self._is_lent = False
        return super()._attempt(work)

    def _connect(self) -> PostgresConnection:
        connection = super()._connect()
        ((self._own_settings, self._kept_settings),) = connection.rows(_SETTINGS)
        return connection
