"""Recognizes PostgreSQL's errors from any driver, including wrapped ones."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from .psycopg_names import (
    DatabaseError,
    DataError,
    Error,
    NotSupportedError,
    OperationalError,
    ProgrammingError,
    lookup,
)

IN_FAILED_TRANSACTION: Final = "25P02"
# After these errors, only a new transaction can succeed.
RERUN_STATES: Final = ("40001", "40P01")
OTHER_DRIVERS: Final = {"psycopg2", "asyncpg"}
_ORMS: Final = {"sqlalchemy", "django"}
# Without a SQLSTATE, these errors are about the call, and all others about the connection.
_OF_THE_CALL: Final = {
    kind.__name__: kind for kind in (DataError, ProgrammingError, NotSupportedError)
}
# An earlier error has failed the transaction, or a migration may be about to create the object.
_CURABLE: Final = ("25", "26", "3F000", "42P01", "42703", "42704", "42883", "XX")
# SQLSTATE prefixes of transient errors: connection failure, read-only server, idle session,
# deadlock, out of disk or memory, lock, shutdown or cancel, and I/O.
PASSING: Final = ("08", "25006", "25P03", "40", "53", "55P03", "57", "58")
# SQLSTATE prefixes of errors whose first line names objects but quotes no values. The text of P0
# (RAISE) is written by the app itself.
_WITHOUT_VALUES: Final = ("0A", "21", "23", "25", "3", "40", "42", "53", "54", "55", "57", "P0")


class ReadOnlySessionError(OperationalError):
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


def database_error(raised: BaseException) -> Error | None:
    """Return the driver's error behind an exception, as psycopg would have raised it."""
    for error in chain_of(raised):
        if isinstance(error, Error):
            return error
        if package_of(error) in OTHER_DRIVERS:
            return _translated(error)
    return None


def unwrapped(
    error: BaseException, find: Callable[..., Exception | None] = database_error
) -> BaseException:
    """Replace an ORM's copy of a database error with the original, which is shorter."""
    is_copy = package_of(error) in _ORMS and error.__cause__ is not None
    if is_copy and (original := find(error)):
        original.__suppress_context__ = True
        return original.with_traceback(error.__traceback__)
    return error


def is_permanent(error: Error) -> bool:
    """Whether the same statement would fail again, however long it is retried."""
    if error.sqlstate is None:
        return isinstance(error, DataError)
    # The statement, such as VACUUM or a change of the isolation level, cannot run in a step.
    if error.sqlstate == "25001":
        return True
    return not (may_pass(error) or error.sqlstate.startswith(_CURABLE))


def may_pass(error: Error) -> bool:
    """Whether the same call may succeed later, on a new connection."""
    if error.sqlstate is None:
        return isinstance(error, OperationalError)
    return error.sqlstate.startswith(PASSING)


def text_of(error: Error) -> str:
    """Return the text of a database error without any values that it quotes."""
    state = error.sqlstate
    # A syntax error without a position is about a value, such as the argument of `to_tsquery`.
    of_value = state == "42601" and not error.diag.statement_position
    if (
        of_value
        or isinstance(error, DataError)
        or (state and not state.startswith(_WITHOUT_VALUES))
    ):
        return f"SQLSTATE {state or '22000'}; its text is left out, since it may quote a value"
    return error.diag.message_primary or str(error)


@contextmanager
def as_psycopg_errors(describe: Callable[[BaseException], str]) -> Iterator[None]:
    """`describe` gives the text for an error that does not come from a driver."""
    try:
        yield
    except Error:
        raise
    except Exception as error:  # noqa: BLE001 - a listener or a socket may raise anything
        found = None if isinstance(error, OSError) else database_error(error)
        raise found or OperationalError(describe(error)) from None


def source_of(error: Any) -> str | None:
    source: str | None = getattr(error, "server_source_function", None)
    return source or getattr(getattr(error, "diag", None), "source_function", None)


def _translated(error: BaseException) -> Error:
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    kind: type[Error] = _OF_THE_CALL.get(type(error).__name__, OperationalError)
    try:
        kind = lookup(state) if state else kind
    except KeyError:
        kind = DatabaseError
    found = kind(str(error).strip().partition("\n")[0])
    found.sqlstate = state
    vars(found)["server_source_function"] = source_of(error)
    found.args = (text_of(found),)
    return found


def package_of(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]
