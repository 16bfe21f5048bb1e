"""Gives a handler a SQLAlchemy `Session` or `Connection` on its step's database transaction.

SQLAlchemy believes that it opens a connection for each handler, and runs transactions on it. The
dialect below lends it the step's connection instead, and turns those transactions into savepoints.
"""

from collections.abc import Callable
from contextlib import closing
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any, Final

import psycopg
from sqlalchemy import Connection, Engine, NullPool, create_engine, event
from sqlalchemy.dialects import registry
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from raytx.actors.runtime.operation import NotYet, Refused
from raytx.orchestrator.storage.postgres.app_transaction import text_of

_SAVEPOINT: Final = "SAVEPOINT raytx_sqlalchemy"


@dataclass(slots=True)
class _Loan:
    """The connection of the running handler, and the number of savepoints opened on it here."""

    driver: psycopg.Connection[Any]
    savepoints: int = 0


_LOAN: Final[ContextVar[_Loan | None]] = ContextVar("raytx_sqlalchemy", default=None)


def with_sqlalchemy(method: Callable[..., Any], kind: type) -> Callable[..., Any]:
    """Wrap a method that needs a `kind` instead of a psycopg connection after `self`."""

    @wraps(method)
    def call(service: object, db: Any, *arguments: Any, **options: Any) -> Any:
        # One handler may call another, and pass on what it has received.
        if not isinstance(db, psycopg.Connection):
            return method(service, db, *arguments, **options)
        return _lend(db, kind, lambda lent: method(service, lent, *arguments, **options))

    return call


def _lend(driver: psycopg.Connection[Any], kind: type, handler: Callable[[Any], Any]) -> Any:
    loan = _Loan(driver)
    before = _LOAN.set(loan)
    try:
        with _engine().connect() as connection, closing(_opened(kind, connection)) as lent:
            try:
                result = handler(lent)
                if not isinstance(result, Refused | NotYet):
                    # Unlike a flush, a commit fails if an earlier flush has discarded the writes.
                    lent.commit()
                return result
            finally:
                # Closing must send nothing, because the caller keeps or undoes the step.
                loan.savepoints = 0
    except DBAPIError as error:
        # The service recognizes lock timeouts and lost connections by psycopg's errors.
        if not isinstance(error.orig, psycopg.Error):
            raise
        raise error.orig.with_traceback(error.__traceback__) from None
    finally:
        _LOAN.reset(before)


def _opened(kind: type, connection: Connection) -> Session | Connection:
    if not issubclass(kind, Session):
        return connection
    return kind(connection, join_transaction_mode="control_fully", close_resets_only=False)


class StepDialect(PGDialect_psycopg):
    """A dialect whose transactions are savepoints, and which never closes its connection."""

    supports_statement_cache = True

    def do_begin(self, dbapi_connection: Any) -> None:  # noqa: ARG002 - the loan has it
        loan = _current_loan()
        loan.driver.execute(_SAVEPOINT, prepare=False)
        loan.savepoints += 1

    def do_commit(self, dbapi_connection: Any) -> None:  # noqa: ARG002 - as above
        _end_savepoint(f"RELEASE {_SAVEPOINT}")

    def do_rollback(self, dbapi_connection: Any) -> None:  # noqa: ARG002 - as above
        _end_savepoint(f"ROLLBACK TO {_SAVEPOINT}; RELEASE {_SAVEPOINT}")

    def do_close(self, dbapi_connection: Any) -> None:
        """Do nothing, because the connection belongs to the service."""

    def do_terminate(self, dbapi_connection: Any) -> None:
        """Do nothing, as in `do_close`."""


def _end_savepoint(statements: Any) -> None:
    loan = _LOAN.get()
    if loan is not None and loan.savepoints:
        loan.driver.execute(statements, prepare=False)
        loan.savepoints -= 1


def _current_loan() -> _Loan:
    loan = _LOAN.get()
    if loan is None:
        raise RuntimeError(
            "the handler that received this connection has returned: do not keep a session, a "
            "connection or their engine"
        )
    return loan


@cache
def _engine() -> Engine:
    """Return the process's one engine, which holds the cache of compiled statements."""
    registry.register("postgresql.raytx", __name__, StepDialect.__name__)
    engine = create_engine(
        "postgresql+raytx://",
        creator=lambda: _current_loan().driver,
        poolclass=NullPool,
        pool_reset_on_return=None,
        hide_parameters=True,
        # Native support would need adapters that outlive the handler.
        use_native_hstore=False,
    )
    event.listen(engine, "handle_error", _hide_values)
    return engine


def _hide_values(context: ExceptionContext) -> None:
    """Strip row values from an error, because SQLAlchemy copies its text into other errors."""
    error, original = context.sqlalchemy_exception, context.original_exception
    if error is not None and isinstance(original, psycopg.Error):
        error.args = (f"({type(original).__name__}) {text_of(original)}",)
