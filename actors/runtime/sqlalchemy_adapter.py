"""Gives a handler a SQLAlchemy `Session` or `Connection` on its step's database transaction.

SQLAlchemy believes that it opens connections, and runs transactions on them. The dialect below
lends it the step's connection instead, and turns those transactions into savepoints.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from contextvars import ContextVar
from dataclasses import dataclass, fields, is_dataclass
from functools import wraps
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

import psycopg
from psycopg.types import TypeInfo
from psycopg.types.hstore import register_hstore
from pydantic import BaseModel
from sqlalchemy import Connection, Engine, NullPool, create_engine, event, inspect
from sqlalchemy.dialects import registry
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import InstanceState, Session

from raytx.actors.runtime.operation import NotYet, Refused
from raytx.orchestrator.storage.postgres.app_savepoints import Borrower, SharedSavepoints
from raytx.orchestrator.storage.postgres.app_transaction import text_of

# The attributes of a psycopg connection through which statements are sent.
_SENDERS: Final = frozenset({"cursor", "execute", "pipeline", "transaction"})


@dataclass(slots=True)
class _Loan:
    """The connection of a handler. `savepoints` is None once the handler has returned."""

    savepoints: SharedSavepoints | None

    def current(self) -> SharedSavepoints:
        if self.savepoints is None:
            raise RuntimeError(
                "the handler that received this connection has returned: do not keep a session, a "
                "connection or their engine"
            )
        return self.savepoints


_LOAN: Final[ContextVar[_Loan]] = ContextVar("raytx_sqlalchemy")
# An engine holds the cache of compiled statements, and what it has learned about its database.
_ENGINES: Final[WeakKeyDictionary[psycopg.Connection[Any], Engine]] = WeakKeyDictionary()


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
    loan = _Loan(SharedSavepoints(driver))
    before = _LOAN.set(loan)
    try:
        with (
            _engine_for(driver).connect() as connection,
            closing(_opened(kind, connection)) as lent,
        ):
            try:
                result = handler(lent)
                if not isinstance(result, Refused | NotYet):
                    _commit(lent, result)
                    loan.current().finish()
                return result
            finally:
                # Closing must send nothing, because the caller keeps or undoes the step.
                loan.savepoints = None
    except DBAPIError as error:
        # The service recognizes lock timeouts and lost connections by psycopg's errors.
        if not isinstance(error.orig, psycopg.Error):
            raise
        raise error.orig.with_traceback(error.__traceback__) from None
    finally:
        _LOAN.reset(before)


def _commit(lent: Session | Connection, result: object) -> None:
    """Keep the handler's writes, and load the ORM objects that will be encoded as its result."""
    has_objects = False
    if isinstance(lent, Session) and next(_objects_in(result, set()), None) is not None:
        has_objects, lent.expire_on_commit = True, False
    # Unlike a flush, a commit fails if an earlier flush has discarded the writes.
    lent.commit()
    if has_objects:
        # Reading a field loads it. SQLModel would silently encode the default of an unloaded field.
        list(_objects_in(result, set()))


def _objects_in(value: object, seen: set[InstanceState[Any]]) -> Iterator[InstanceState[Any]]:
    """Yield each ORM object in a result once, before reading its fields."""
    if isinstance(state := inspect(value, raiseerr=False), InstanceState):
        if state in seen:
            return
        seen.add(state)
        yield state
    for part in _parts_of(value):
        yield from _objects_in(part, seen)


def _parts_of(value: object) -> Iterable[object]:
    if isinstance(value, BaseModel):
        return [getattr(value, name, None) for name in type(value).model_fields]
    if is_dataclass(value):
        return [getattr(value, one.name, None) for one in fields(value)]
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list | tuple | set | frozenset) else ()


def _opened(kind: type, connection: Connection) -> Session | Connection:
    if not issubclass(kind, Session):
        return connection
    return kind(connection, join_transaction_mode="control_fully", close_resets_only=False)


class _LentConnection:
    """What SQLAlchemy gets for a new connection: the step's, with a transaction of its own."""

    __slots__ = ("borrower", "driver", "loan")
    borrower: Borrower
    driver: psycopg.Connection[Any]
    loan: _Loan

    def __init__(self) -> None:
        self.loan, self.borrower = _LOAN.get(_Loan(None)), Borrower()
        self.driver = self.loan.current().driver

    def __getattr__(self, name: str) -> Any:
        return getattr(self.in_use() if name in _SENDERS else self.driver, name)

    def __setattr__(self, name: str, value: object) -> None:
        object.__setattr__(self if name in self.__slots__ else self.driver, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Pass the type checks of libraries that register their adapters on a connection."""
        return type(self.driver)

    def in_use(self) -> psycopg.Connection[Any]:
        self.loan.current().use(self.borrower)
        return self.driver

    def commit(self, name: str | None = None) -> None:
        self.loan.current().commit(self.borrower, name)

    def rollback(self, name: str | None = None) -> None:
        if self.loan.savepoints is not None:
            self.loan.savepoints.rollback(self.borrower, name)

    def close(self) -> None:
        """Do nothing, because the connection belongs to the service."""


class StepDialect(PGDialect_psycopg):
    """A dialect for `_LentConnection`."""

    supports_statement_cache = True

    def get_driver_connection(self, connection: Any) -> Any:
        return connection.in_use()

    def do_savepoint(self, connection: Connection, name: str) -> None:
        lent = _lent_to(connection)
        lent.loan.current().begin_nested(lent.borrower, name)

    def do_release_savepoint(self, connection: Connection, name: str) -> None:
        _lent_to(connection).commit(name)

    def do_rollback_to_savepoint(self, connection: Connection, name: str) -> None:
        _lent_to(connection).rollback(name)


def _lent_to(connection: Connection) -> _LentConnection:
    return cast("_LentConnection", connection.connection.dbapi_connection)


def _engine_for(driver: psycopg.Connection[Any]) -> Engine:
    if driver not in _ENGINES:
        _ENGINES[driver] = _new_engine(TypeInfo.fetch(driver, "hstore"))
    return _ENGINES[driver]


def _new_engine(hstore: TypeInfo | None) -> Engine:
    registry.register("postgresql.raytx", __name__, StepDialect.__name__)
    engine = create_engine(
        "postgresql+raytx://",
        creator=_LentConnection,
        poolclass=NullPool,
        # The garbage collector may return a connection in the middle of another statement.
        pool_reset_on_return=None,
        hide_parameters=True,
        use_native_hstore=hstore is not None,
    )
    if hstore is not None:
        # Adapters last only until the handler returns.
        event.listen(engine, "connect", lambda lent, _: register_hstore(hstore, lent.driver))
    event.listen(engine, "handle_error", _hide_values)
    # A column's default may have used another connection since the cursor was created.
    event.listen(engine, "before_cursor_execute", lambda used, *_: _lent_to(used).in_use())
    return engine


def _hide_values(context: ExceptionContext) -> None:
    """Strip row values from an error, because SQLAlchemy copies its text into other errors."""
    error, original = context.sqlalchemy_exception, context.original_exception
    if error is not None and isinstance(original, psycopg.Error):
        error.args = (f"({type(original).__name__}) {text_of(original)}",)
