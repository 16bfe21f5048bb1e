"""A transaction in which an app's own SQL runs, one savepoint after the other.

A savepoint is always open, so that a handler costs one round trip besides its own statements:
`keep` or `undo`. The app's code sees the settings of its role, and nothing that an earlier handler
has set. It cannot commit, and writes nothing outside the transaction.
"""

from __future__ import annotations

from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, TypeVar

import psycopg
from psycopg.pq import TransactionStatus

from raytx.orchestrator.storage.postgres.connection import Connection, user_error
from raytx.orchestrator.storage.postgres.snapshot import PostgresSnapshot
from raytx.orchestrator.storage.tables import StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raytx.orchestrator.storage.postgres.url import DatabaseUrl

T = TypeVar("T")

READ_ONLY: Final = "ISOLATION LEVEL REPEATABLE READ READ ONLY"
_NO_IDLE_TIMEOUT: Final = "SET idle_in_transaction_session_timeout = 0"
_MUST_NOT_END: Final = (
    "must not end the transaction: return to keep the changes, raise to undo them"
)
# What follows a handler's own ROLLBACK would be committed at once, so it is read-only
_BEGIN: Final = "BEGIN; SET default_transaction_read_only = on; COMMIT; BEGIN {mode}"
ROLLBACK: Final = "ROLLBACK; RESET default_transaction_read_only"
# COMMIT evaluates a cursor WITH HOLD, and this one fails: only `finish` allows a commit
_FORBID_COMMIT: Final = (
    "DECLARE raytx_guard CURSOR WITH HOLD FOR SELECT current_setting('raytx forbids COMMIT here')"
)
_RESET: Final = "RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL; DISCARD TEMP"
_SAVEPOINT: Final = "SAVEPOINT raytx_handler"
_ENDING_METHODS: Final = ("commit", "rollback", "close")
_FACTORIES: Final = ("row_factory", "cursor_factory", "server_cursor_factory")
# By the beginning of their SQLSTATE: errors whose first line names objects, and quotes no value.
# The text of P0, a RAISE, is the app's own.
_WITHOUT_VALUES: Final = ("0A", "21", "23", "25", "3", "40", "42", "53", "54", "55", "57", "P0")


class Timeouts(NamedTuple):
    """PostgreSQL's `lock_timeout` and `statement_timeout`."""

    lock_ms: int
    statement_ms: int

    @property
    def statements(self) -> str:
        """The SQL that sets them."""
        return f"SET lock_timeout = {self.lock_ms}; SET statement_timeout = {self.statement_ms}"


class TransactionLostError(StoreError):
    """The transaction has ended, and none of it was committed; it may be run again."""


class TransactionMisusedError(TransactionLostError):
    """The app's code has ended the transaction, and would do so again."""


class AppTransaction:
    """Begins a transaction; its methods may raise `TransactionLostError`.

    Args:
        connection: without a transaction.
        timeouts: of the app's statements.
        settings: statements for what else differs from the role's settings.
        mode: follows BEGIN.
        first: runs first, with the connection's own settings.

    Attributes:
        connection: see above.
        timeouts: a change counts from the next `keep` or `undo`.

    Raises:
        psycopg.Error: it has not begun; close the connection.
    """

    def __init__(
        self,
        connection: Connection,
        timeouts: Timeouts,
        settings: str,
        *,
        mode: str = "READ WRITE",
        first: str = "",
    ) -> None:
        self.connection, self.timeouts, self._settings = connection, timeouts, settings
        connection.script(f"{_BEGIN.format(mode=mode)}; {first}; {_FORBID_COMMIT}; {self._next()}")

    def call(self, handler: Callable[..., T], *arguments: Any) -> T:
        """Call the app's code with psycopg's connection; `keep` or `undo` has to follow."""
        with _without_values(), _guarded(self.connection.driver) as driver:
            return handler(driver, *arguments)

    def keep(self) -> None:
        """Keep what was written since the savepoint.

        Raises:
            psycopg.Error: it cannot be kept, as for a deferred constraint; `undo` has to follow.
        """
        if self._status() is TransactionStatus.INERROR:
            raise psycopg.ProgrammingError(
                "the handler caught a database error and went on: put the statement that may fail "
                "in `with db.transaction():`"
            )
        with _without_values():
            # At COMMIT, a violation would fail the steps of other transactions too
            self.connection.script(
                f"SET CONSTRAINTS ALL IMMEDIATE; RELEASE {_SAVEPOINT}; {self._next()}"
            )

    def undo(self) -> None:
        """Undo what was written since the savepoint, and release its locks."""
        self._status()
        try:
            self.connection.script(f"ROLLBACK TO {_SAVEPOINT}; {self.timeouts.statements}")
        except psycopg.Error as error:
            raise TransactionLostError(f"lost its transaction ({type(error).__name__})") from None

    def finish(self, settings: str) -> None:
        """Allow a COMMIT, and restore the connection's own settings; may raise `psycopg.Error`."""
        self.connection.script(f"RELEASE {_SAVEPOINT}; CLOSE ALL; RESET ALL; {settings}")

    def rollback(self) -> None:
        """Undo all; the connection is as before the transaction, or else it is closed."""
        try:
            self._status()
            self.connection.script(ROLLBACK)
        except (psycopg.Error, TransactionLostError):
            self.connection.close()

    def _next(self) -> str:
        return (
            f"{_RESET}; {self._settings}; {self.timeouts.statements}; "
            f"SET CONSTRAINTS ALL DEFERRED; {_SAVEPOINT}"
        )

    def _status(self) -> TransactionStatus:
        status = self.connection.driver.info.transaction_status
        if status is TransactionStatus.UNKNOWN:
            raise TransactionLostError(
                "lost its connection: the server also closes one that is idle in a transaction"
            )
        if status is TransactionStatus.IDLE:
            raise TransactionMisusedError(_MUST_NOT_END)
        if status is TransactionStatus.ACTIVE:
            raise TransactionMisusedError("left a statement running: read a stream to its end")
        return status


def call_on_snapshot(snapshot: PostgresSnapshot, read: Callable[[Any], T]) -> T:
    """Call the app's code with a read-only connection that shows the moment of a snapshot."""
    url, moment = snapshot.export()
    with closing(Connection(url, "audit")) as connection:
        transaction = AppTransaction(
            connection,
            Timeouts(0, 0),
            _NO_IDLE_TIMEOUT,
            mode=READ_ONLY,
            first=f"SET TRANSACTION SNAPSHOT '{moment}'",
        )
        return transaction.call(read)


def begin_test(url: DatabaseUrl, timeouts: Timeouts) -> AppTransaction:
    """Begin a transaction on a new connection; errors as of `borrowed`."""
    try:
        return AppTransaction(Connection(url, "test"), timeouts, _NO_IDLE_TIMEOUT)
    except psycopg.Error as error:
        raise user_error(url, error) from error


def is_conflict(error: BaseException) -> bool:
    """Whether a statement failed because of another transaction: lock, deadlock, serialization."""
    return isinstance(error, psycopg.Error) and error.sqlstate in ("55P03", "40P01", "40001")


@contextmanager
def _guarded(driver: psycopg.Connection[Any]) -> Iterator[psycopg.Connection[Any]]:
    """Lend the connection itself: libraries check its type, and a cursor leads past a proxy."""
    factories = {name: getattr(driver, name) for name in _FACTORIES}
    try:
        vars(driver).update(dict.fromkeys(_ENDING_METHODS, _refuse_to_end))
        yield driver
    finally:
        vars(driver).update(factories)
        for name in _ENDING_METHODS:
            vars(driver).pop(name, None)


def _refuse_to_end() -> NoReturn:
    raise psycopg.ProgrammingError(f"a handler {_MUST_NOT_END}")


@contextmanager
def _without_values() -> Iterator[None]:
    """Take the values of rows out of database errors, whose texts are logged and stored."""
    try:
        yield
    except BaseException as raised:
        errors = [raised]
        for error in errors:
            if isinstance(error, psycopg.Error):
                error.args = (_text_of(error),)
            members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
            linked = {error.__cause__, error.__context__, *members}
            errors.extend(one for one in linked if one is not None and one not in errors)
        raise


def _text_of(error: psycopg.Error) -> str:
    state = error.sqlstate
    # Without a position it is the syntax of a value, such as the argument of `to_tsquery`
    of_value = isinstance(error, psycopg.errors.SyntaxError) and not error.diag.statement_position
    if (
        of_value
        or isinstance(error, psycopg.DataError)
        or (state and not state.startswith(_WITHOUT_VALUES))
    ):
        return f"SQLSTATE {state or '22000'}; its text is left out, since it may quote a value"
    return error.diag.message_primary or str(error)
