"""What SQLAlchemy gets in a step when it asks for a new connection of its driver."""

import re
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache, wraps
from pkgutil import resolve_name
from typing import Any, Final, Self

import psycopg
from psycopg.pq import TransactionStatus

from raytx.actors.runtime.databases.attributes import ISOLATION_LEVELS
from raytx.actors.runtime.databases.loan import Loan
from raytx.orchestrator.storage.postgres.app_savepoints import Borrower
from raytx.orchestrator.storage.postgres.app_transaction import (
    MUST_NOT_END,
    TransactionMisusedError,
)

_SENDERS: Final = frozenset(
    {"execute", "executemany", "callproc", "copy", "stream", "copy_from", "copy_to", "copy_expert"}
)
# The properties of a transaction, which the drivers set by an attribute or by a `set_` method.
_PROPERTIES: Final = ("autocommit", "isolation_level", "read_only", "readonly", "deferrable")
_PSYCOPG2_LEVELS: Final = {0: "autocommit", 2: "repeatable read", 3: "serializable"}
_NESTING: Final = re.compile(r"(RELEASE |ROLLBACK TO |)SAVEPOINT (sa_savepoint_\d+)")
# These functions hand a connection or a cursor to compiled code, which rejects a proxy.
_COMPILED: Final = (
    ("psycopg2.extensions", "quote_ident"),
    ("psycopg2.extensions", "register_type"),
    ("psycopg2._json", "register_type"),
    ("psycopg2._range", "register_type"),
    ("psycopg2.sql:Literal", "as_string"),
)


@cache
def let_psycopg2_take_proxies() -> None:
    def real(value: Any) -> Any:
        return vars(value)["_real"] if isinstance(value, Proxy) else value

    def unwrapping(function: Callable[..., Any]) -> Callable[..., Any]:
        return wraps(function)(lambda *values, **options: function(*map(real, values), **options))

    for path, name in _COMPILED:
        setattr(owner := resolve_name(path), name, unwrapping(getattr(owner, name)))


class Proxy:
    """Passes on all attributes but those that a subclass defines or puts into `vars`."""

    _real: Any

    def __init__(self, real: Any, **own: Any) -> None:
        vars(self).update(own, _real=real)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._real, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Pass the type checks of libraries that register their adapters on a connection."""
        return type(self._real)


class CursorProxy(Proxy):
    """A cursor that calls `send(method, ...)` for each statement, and belongs to `connection`."""

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._real, name)
        if name not in _SENDERS:
            return found

        def method(*values: Any, **options: Any) -> Any:
            result = self.send(found, *values, **options)
            return self if result is self._real else result

        return method

    def __iter__(self) -> Iterator[Any]:
        return iter(self._real)

    def __next__(self) -> Any:
        return next(self._real)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._real.close()


class _AsyncDriver(Proxy):
    """The `driver_connection` of an asynchronous engine, whose statements SQLAlchemy never sees."""

    def __getattr__(self, name: str) -> Any:
        self.loan.link.may_have_failed = True
        # SQLAlchemy itself asks for this after every error.
        if name != "is_closed":
            savepoints = self.loan.current()
            can_send = self.loan.link.driver is not None and not self.loan.is_sending
            (savepoints.use if can_send else savepoints.bypass)(self.borrower)
        return getattr(self._real, name)


class LentConnection(Proxy):
    """The step's connection, with a transaction of its own that consists of savepoints."""

    loan: Loan
    borrower: Borrower

    def __init__(self, loan: Loan, real: Any, *, autocommit: bool = False) -> None:
        loan.current()
        super().__init__(real, loan=loan, borrower=Borrower(), autocommit=autocommit, _level="")

    def __getattr__(self, name: str) -> Any:
        if name.startswith("set_") and name[4:] in _PROPERTIES:
            return lambda value: setattr(self, name[4:], value)
        if name in ("pipeline", "transaction", "run_async"):
            self._use()
        if name in ("_connection", "driver_connection"):
            return _AsyncDriver(getattr(self._real, name), loan=self.loan, borrower=self.borrower)
        if name == "transaction":
            return type(self._real).transaction.__get__(self._real)
        return getattr(self._real, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in _PROPERTIES:
            setattr(self._real, name, value)
            return
        vars(self)[name] = value
        if name == "isolation_level" and value is not None:
            level = getattr(value, "name", None) or _PSYCOPG2_LEVELS.get(value, str(value))
            level = level.lower().replace("_", " ")
            vars(self).update(_level=level, autocommit=level == "autocommit")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_class: object, *_: object) -> None:
        (self.rollback if error_class else self.commit)()

    def cursor(self, *values: Any, **options: Any) -> CursorProxy:
        self._use()
        cursor = self._real.cursor(*values, **options)
        if self.loan.link.driver is None and getattr(cursor, "name", None):
            # psycopg2 does not know of the transaction, and would refuse a server-side cursor.
            cursor.withhold = True
        return CursorProxy(cursor, send=self._send, connection=self)

    def execute(self, *values: Any, **options: Any) -> CursorProxy:
        (cursor := self.cursor()).execute(*values, **options)
        return cursor

    def commit(self) -> None:
        with self.loan.link.turn():
            self.loan.commit(self.borrower, self._execute)

    def rollback(self) -> None:
        if not self.loan.has_ended:
            with self.loan.link.turn():
                self.loan.savepoints.rollback(self.borrower)

    def close(self) -> None:
        """Send nothing, because the garbage collector may call this during another statement."""
        self.loan.savepoints.abandon(self.borrower)

    terminate = close

    def _use(self) -> None:
        with self.loan.link.turn():
            self.loan.current().use(self.borrower)

    def _send(self, method: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        loan, borrower = self.loan, self.borrower
        with loan.link.turn():
            savepoints = loan.current()
            self._check()
            if values and isinstance(values[0], str) and (found := _NESTING.fullmatch(values[0])):
                ends = {"RELEASE ": savepoints.commit, "ROLLBACK TO ": savepoints.rollback}
                return ends.get(found[1], savepoints.begin_nested)(borrower, found[2])
            try:
                result = loan.send(borrower, method, *values, **options)
            except Exception:
                if self.autocommit:
                    savepoints.rollback(borrower)
                raise
            if self.autocommit:
                loan.commit(borrower, self._execute)
            return result

    def _check(self) -> None:
        if self.loan.link.status() is TransactionStatus.IDLE:
            raise TransactionMisusedError(MUST_NOT_END)
        actual = self.loan.isolation
        if self._level in ISOLATION_LEVELS[ISOLATION_LEVELS.index(actual) + 1 :]:
            wanted = self._level.upper()
            raise psycopg.ProgrammingError(
                f"the code asks for {wanted}, but the step's transaction is {actual.upper()}: use "
                f'a DatabaseService with transaction_isolation = "{wanted}"'
            )

    def _execute(self, statement: str) -> None:
        """Run a statement whose error the app may catch, and so must come from its own driver."""
        with closing(self._real.cursor()) as cursor:
            cursor.execute(statement)
