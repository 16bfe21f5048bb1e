"""A database transaction that runs an app's own SQL in a series of savepoints.

A savepoint is always open, so a handler costs only one round trip (`keep` or `undo`) besides its
own statements. Both methods reset the session, so the app's code sees the settings of its role and
nothing that an earlier handler has set. The app's code can neither commit nor write outside the
transaction.

The reset covers settings, the role, temporary tables, cursors, `LISTEN`, prepared statements and
session advisory locks. It discards the values that the session has cached from sequences, so those
are skipped. It does not undo `setseed()`, and cannot remove a custom setting such as `app.tenant`,
which later handlers read as `''` instead of NULL.

Initially deferred constraints fire when the handler returns. An initially immediate one is checked
only then too if it was created in the same round, if a deferred constraint has the same name, or if
the role lacks USAGE on its schema.
"""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Final, NoReturn, cast

import psycopg
from psycopg.adapt import AdaptersMap
from psycopg.pq import TransactionStatus

from raytx.lending.drivers.driver_errors import text_of as text_of
from raytx.lending.savepoints.own_sql import FORBID_COMMIT, INITIALLY_IMMEDIATE, RESET
from raytx.lending.savepoints.own_sql import MUST_NOT_END as MUST_NOT_END
from raytx.lending.savepoints.own_sql import ROLLBACK as ROLLBACK
from raytx.storage.app_sql import Timeouts as Timeouts
from raytx.storage.app_sql import TransactionLostError as TransactionLostError
from raytx.storage.app_sql import TransactionMisusedError
from raytx.storage.postgres.connection import PostgresConnection, user_error
from raytx.storage.postgres.snapshot import PostgresSnapshot
from raytx.storage.postgres.url import DatabaseUrl

READ_ONLY: Final = "ISOLATION LEVEL REPEATABLE READ READ ONLY"
_READ_WRITE: Final = "READ WRITE"
# Audits and tests may take arbitrarily long. The second setting was added in PostgreSQL 17.
_NO_TIMEOUTS: Final = """SET idle_in_transaction_session_timeout = 0;
SELECT set_config('transaction_timeout', '0', false)
WHERE current_setting('transaction_timeout', true) IS NOT NULL"""
# Default to read-only, because statements after a handler's own ROLLBACK would commit at once.
BEGIN: Final = "BEGIN; SET default_transaction_read_only = on; COMMIT; BEGIN {mode}"
# This query releases the session state that survives a rollback, and returns any statements that
# must still be run.
RELEASE: Final = """DISCARD SEQUENCES;
SELECT pg_advisory_unlock_all(), string_agg(format('DEALLOCATE %I', name), ';')
FROM pg_prepared_statement() WHERE from_sql"""
_TRIGGER_ON_WRITTEN_TABLE: Final = """
SELECT format('%I on %s', conname, conrelid::regclass) FROM pg_constraint
JOIN pg_locks ON relation = conrelid AND pid = pg_backend_pid() AND mode = 'RowExclusiveLock'
WHERE oid IN ({triggers})"""
_SAVEPOINT: Final = "SAVEPOINT raytx_handler"
_ENDING_METHODS: Final = ("commit", "rollback", "close")


class AppTransaction:
    """A database transaction on an idle connection. Methods may raise `TransactionLostError`.

    `settings` is the SQL for the settings that differ from the role's. `mode` is appended to BEGIN,
    and `first` runs before anything else, under the connection's own settings. A change to
    `timeouts` takes effect at the next `keep` or `undo`. If the constructor raises `psycopg.Error`,
    close the connection.
    """

    def __init__(
        self,
        connection: PostgresConnection,
        timeouts: Timeouts,
        settings: str,
        *,
        mode: str = _READ_WRITE,
        first: str = "",
    ) -> None:
        self.connection = connection
        self.timeouts = timeouts
        self._settings = settings
        # Two comma-separated SQL lists. The first names the deferrable constraints that are
        # initially immediate. The second has the ids of initially immediate constraint triggers
        # that cannot be addressed by name.
        self._immediate = None
        self._unnamed = None
        begin = BEGIN.format(mode=mode)
        rest = f"{first}; {self._new_session()}; {_SAVEPOINT}"
        if mode == _READ_WRITE:
            script = f"{begin}; {INITIALLY_IMMEDIATE}; {rest}"
            self._immediate, self._unnamed = connection.first_row(script)
        else:
            connection.script(f"{begin}; {rest}")

    def reread_constraints(self) -> None:
        """Pick up constraints that were created or dropped; may raise `psycopg.Error`."""
        self._immediate, self._unnamed = self.connection.first_row(INITIALLY_IMMEDIATE)

    def call[T](self, handler: Callable[..., T], *arguments: Any) -> T:
        """Call the app's code with psycopg's connection; call `keep` or `undo` afterwards."""
        with without_values(), guarded(self.connection.driver) as driver:
            return handler(driver, *arguments)

    def keep(self) -> None:
        """Keep the writes since the savepoint.

        Raises `psycopg.Error` on failure, for example if a deferred constraint is violated. The
        caller must then call `undo`.
        """
        check_no_error_was_caught(self.connection.driver.info.transaction_status)
        if self._unnamed and (
            late := self.connection.value(_TRIGGER_ON_WRITTEN_TABLE.format(triggers=self._unnamed))
        ):
            raise psycopg.ProgrammingError(
                f"constraint trigger {late} would fire later than declared, because raytx cannot "
                "select it by name: make sure that no INITIALLY DEFERRED constraint in its schema "
                "has the same name, and that the role has USAGE on that schema"
            )
        with without_values():
            # Check deferred constraints now, because a violation at COMMIT would also fail the
            # steps of other transactions in the round.
            self._next_savepoint(after="SET CONSTRAINTS ALL IMMEDIATE")

    def undo(self) -> None:
        """Undo the writes since the savepoint, and release their locks."""
        check_open(self.connection.driver.info.transaction_status)
        try:
            self._next_savepoint(after=f"ROLLBACK TO {_SAVEPOINT}")
        except psycopg.Error as error:
            raise TransactionLostError(f"lost its transaction ({type(error).__name__})") from None

    def finish(self, settings: str) -> None:
        """Allow a COMMIT, and restore the connection's own settings; may raise `psycopg.Error`."""
        self.connection.script(f"RELEASE {_SAVEPOINT}; CLOSE ALL; RESET ALL; {settings}")

    def rollback(self) -> None:
        """Undo everything and reset the connection; close the connection if the reset fails."""
        try:
            check_open(self.connection.driver.info.transaction_status)
            self._release(after=ROLLBACK)
        except psycopg.Error, TransactionLostError:
            self.connection.close()

    def _next_savepoint(self, after: str) -> None:
        immediate = f"SET CONSTRAINTS {self._immediate} IMMEDIATE" if self._immediate else ""
        self._release(
            after,
            then=f"RELEASE {_SAVEPOINT}; {self._new_session()}; "
            f"SET CONSTRAINTS ALL DEFERRED; {immediate}; {_SAVEPOINT}",
        )

    def _new_session(self) -> str:
        return f"{RESET}; {self._settings}; {set_timeouts(self.timeouts)}; {FORBID_COMMIT}"

    def _release(self, after: str, then: str = "") -> None:
        _, remaining = self.connection.first_row(f"{after}; {RELEASE}; {then}")
        if remaining:
            self.connection.script(remaining)


def set_timeouts(limits: Timeouts) -> str:
    return f"SET lock_timeout = {limits.lock_ms}; SET statement_timeout = {limits.statement_ms}"


def check_open(status: TransactionStatus) -> None:
    """Raise `TransactionLostError` unless a handler has left its transaction open."""
    if status is TransactionStatus.UNKNOWN:
        raise TransactionLostError(
            "lost its connection, possibly because the server closed it for being idle in a "
            "transaction"
        )
    if status is TransactionStatus.IDLE:
        raise TransactionMisusedError(MUST_NOT_END)
    if status is TransactionStatus.ACTIVE:
        raise TransactionMisusedError("left a statement running: read every stream to its end")


def check_no_error_was_caught(status: TransactionStatus) -> None:
    check_open(status)
    if status is TransactionStatus.INERROR:
        raise psycopg.ProgrammingError(
            "the handler caught a database error and continued: put the statement that may "
            "fail in `with db.transaction():`"
        )


def call_on_snapshot[T](snapshot: PostgresSnapshot, read: Callable[[Any], T]) -> T:
    """Call the app's code with a read-only connection that sees the given snapshot."""
    url, moment = snapshot.export()
    with closing(PostgresConnection(url, "audit")) as connection:
        transaction = AppTransaction(
            connection,
            Timeouts(0, 0),
            _NO_TIMEOUTS,
            mode=READ_ONLY,
            first=f"SET TRANSACTION SNAPSHOT '{moment}'",
        )
        return transaction.call(read)


def begin_test(url: DatabaseUrl, timeouts: Timeouts) -> AppTransaction:
    """Begin a transaction on a new connection, raising the same errors as `borrowed`."""
    try:
        return AppTransaction(PostgresConnection(url, "test"), timeouts, _NO_TIMEOUTS)
    except psycopg.Error as error:
        raise user_error(url, error) from error


def is_conflict(error: BaseException) -> bool:
    """Whether a statement failed on a lock timeout, deadlock or serialization conflict."""
    return isinstance(error, psycopg.Error) and error.sqlstate in ("55P03", "40P01", "40001")


@contextmanager
def guarded(driver: psycopg.Connection[Any]) -> Iterator[psycopg.Connection[Any]]:
    """Lend psycopg's real connection to the app's code.

    A proxy would not work, because libraries check the connection's type and cursors would bypass
    the proxy.

    The borrower gets copies of the adapters and the lists of callbacks, and every attribute is
    restored afterwards. psycopg has no public way to unregister an adapter.
    """
    adapters = AdaptersMap(driver.adapters)
    attributes = vars(driver)
    before = attributes.copy()
    limits = (driver.prepare_threshold, driver.prepared_max)
    try:
        attributes.update(
            {name: value.copy() for name, value in before.items() if type(value) is list}
        )
        attributes.update(dict.fromkeys(_ENDING_METHODS, _refuse_to_end), _adapters=adapters)
        yield driver
    finally:
        attributes.update(before)
        for name in attributes.keys() - before.keys():
            del attributes[name]
        driver.prepare_threshold, driver.prepared_max = limits


def _refuse_to_end() -> NoReturn:
    raise psycopg.ProgrammingError(f"a handler {MUST_NOT_END}")


@contextmanager
def without_values() -> Iterator[None]:
    """Strip row values from database errors, because error texts are logged and stored."""
    try:
        yield
    except BaseException as raised:
        errors = [raised]
        for error in errors:
            if isinstance(error, psycopg.Error):
                error.args = (text_of(error),)
            elif _is_copy_of_cause(error):
                error.args = (text_of(cast("psycopg.Error", error.__cause__)),)
            members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
            linked = {error.__cause__, error.__context__, *members}
            errors.extend(cause for cause in linked if cause is not None and cause not in errors)
        raise


def _is_copy_of_cause(error: BaseException) -> bool:
    """Whether an ORM has raised psycopg's error again under a class of its own, as Django does."""
    return isinstance(error.__cause__, psycopg.Error) and error.args == error.__cause__.args
