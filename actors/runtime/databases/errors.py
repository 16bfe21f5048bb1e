"""Recognizes PostgreSQL's errors from any driver, including wrapped ones."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import psycopg

from raytx.orchestrator.storage.postgres import app_transaction as app
from raytx.orchestrator.storage.postgres.connection import may_pass

# After these errors, only a new transaction can succeed.
RERUN_STATES: Final = ("40001", "40P01")
_OTHER_DRIVERS: Final = {"psycopg2", "asyncpg"}
_ORMS: Final = {"sqlalchemy", "django"}
_CONSTRAINT_CLASSES: Final = ("Violation)", "ViolationError)", "IntegrityError)")
# Without a SQLSTATE, these errors are about the call, and all others about the connection.
_OF_THE_CALL: Final = {
    kind.__name__: kind
    for kind in (psycopg.DataError, psycopg.ProgrammingError, psycopg.NotSupportedError)
}
# An earlier error has failed the transaction, or a migration may be about to create the object.
_CURABLE: Final = ("25", "26", "3F000", "42P01", "42703", "42704", "42883", "XX")


class ReadOnlySessionError(psycopg.OperationalError):
    """A new connection cannot write, for example because it has reached a standby."""


def chain_of(raised: BaseException) -> list[BaseException]:
    """Return an error and all that led to it, the nearest first."""
    errors = [raised]
    for error in errors:
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for linked in (error.__cause__, error.__context__, *members):
            if linked is not None and not any(linked is known for known in errors):
                errors.append(linked)
    return errors


def database_error(raised: BaseException) -> psycopg.Error | None:
    """Return the driver's error behind an exception, as psycopg would have raised it."""
    for error in chain_of(raised):
        if isinstance(error, psycopg.Error):
            return error
        if _package_of(error) in _OTHER_DRIVERS:
            return _translated(error)
    return None


def unwrapped(error: BaseException) -> BaseException:
    """Replace an ORM's copy of a database error with the original, which is shorter."""
    is_copy = _package_of(error) in _ORMS and error.__cause__ is not None
    if is_copy and (original := database_error(error)):
        original.__suppress_context__ = True
        return original.with_traceback(error.__traceback__)
    return error


def is_permanent(error: psycopg.Error) -> bool:
    """Whether the same statement would fail again, however long it is retried."""
    if error.sqlstate is None:
        return isinstance(error, psycopg.DataError)
    # The statement, such as VACUUM or a change of the isolation level, cannot run in a step.
    if isinstance(error, psycopg.errors.ActiveSqlTransaction):
        return True
    return not (may_pass(error) or error.sqlstate.startswith(_CURABLE))


def is_nowait(error: psycopg.Error) -> bool:
    """Whether the app has chosen not to wait for a lock.

    A lock timeout has the same SQLSTATE, but comes from another of the server's functions.
    """
    is_timeout = _source_of(error) == "ProcessInterrupts"
    return isinstance(error, psycopg.errors.LockNotAvailable) and not is_timeout


@contextmanager
def without_values() -> Iterator[None]:
    """Like `app_transaction.without_values`, but also for the errors of the app's own engine."""
    try:
        with app.without_values():
            yield
    except BaseException as raised:
        for error in chain_of(raised):
            if _package_of(error) in (*_OTHER_DRIVERS, "sqlalchemy"):
                _strip(error)
        raise


def _strip(error: Any) -> None:
    if hasattr(error, "hide_parameters"):
        error.hide_parameters = True
    if _package_of(error) == "asyncpg":
        error.detail = error.hint = None
    is_copy = _package_of(error) in _OTHER_DRIVERS or error.__cause__ is not None
    if is_copy and (original := database_error(error)):
        error.args = (app.text_of(original),)
    elif error.args and " Original exception was: " in str(error.args[0]):
        own, _, copied = error.args[0].partition(" Original exception was: ")
        line = copied.partition("\n")[0]
        # The first line of a constraint's error quotes no values. It begins with the error's class.
        kind = line.partition(" ")[0]
        error.args = (f"{own} {line if kind.endswith(_CONSTRAINT_CLASSES) else kind}",)


def _source_of(error: Any) -> str | None:
    source: str | None = getattr(error, "server_source_function", None)
    return source or getattr(getattr(error, "diag", None), "source_function", None)


def _translated(error: BaseException) -> psycopg.Error:
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    kind: type[psycopg.Error] = _OF_THE_CALL.get(type(error).__name__, psycopg.OperationalError)
    try:
        kind = psycopg.errors.lookup(state) if state else kind
    except KeyError:
        kind = psycopg.DatabaseError
    found = kind(str(error).strip().partition("\n")[0])
    found.sqlstate = state
    vars(found)["server_source_function"] = _source_of(error)
    found.args = (app.text_of(found),)
    return found


def _package_of(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]
