"""`SqlService`: a service whose state is in the app's own tables in PostgreSQL."""

# ruff: noqa: PLC0415 - psycopg is an extra

import inspect
import sys
from collections.abc import Iterable
from types import MethodType
from typing import Any, Final

from raytx.actors.runtime.operation import definition_error
from raytx.actors.runtime.store_reader import StoreReader
from raytx.actors.service import Service
from raytx.orchestrator.extras import from_extra
from raytx.orchestrator.runtime.participant import LedgerReader, LedgerRow, ServiceAudit
from raytx.orchestrator.storage.tables import StoreSnapshot
from raytx.orchestrator.values.annotations import resolved, without_aliases

# If one transaction has more subtransactions than this, PostgreSQL slows down reads in all
# sessions.
SUBTRANSACTIONS_MAX: Final = 64
TIMEOUT_MS_MAX: Final = 3_600_000
_WITH_CONNECTION: Final = ("prepare_", "commit_", "rollback_", "perform_", "query_")


class SqlService(Service):
    """Base class of services whose state is in the app's own tables in the deployment's database.

    A `SqlService` has the same methods as a `Service`, but the methods receive a psycopg connection
    instead of the state. A handler runs in a savepoint of the database transaction that writes the
    step's ledger row, so the handler's writes take effect exactly once. The writes are undone if
    the handler raises an exception, or returns `Refused` or `NotYet`. In those cases, and after a
    lost connection, the handler may be called again. A handler must not commit or roll back the
    database transaction.

    Queries and the audit get a read-only connection.

    A method whose first parameter is annotated as a SQLAlchemy `Session` or `Connection` receives
    one instead. Its changes are flushed when the method returns, and its `commit` and `rollback`
    act on a savepoint within the step.

    Attributes:
        lock_timeout_ms: how long a statement may wait for a lock before its step is retried.
        statement_timeout_ms: how long a statement may run before its step is retried.
        batch_max: how many steps share one database transaction. The steps hold their locks until
            that transaction ends.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION, naming the method or attribute that is wrong.
    """

    has_own_tables = True
    # This timeout is shorter than PostgreSQL's `deadlock_timeout`, so that in a deadlock with
    # another program, the step fails and the other program continues.
    lock_timeout_ms: int = 500
    statement_timeout_ms: int = 5_000
    # Using only half of the limit leaves room for each handler to create one savepoint of its own.
    batch_max: int = SUBTRANSACTIONS_MAX // 2

    def __init__(self) -> None:
        _adapt_to_sqlalchemy(self)
        super().__init__()
        for name in ("lock_timeout", "statement_timeout"):
            if hasattr(self, name):
                raise definition_error(type(self), name, f"has no unit: write {name}_ms")
        _check_limit(self, "batch_max", SUBTRANSACTIONS_MAX)
        _check_limit(self, "statement_timeout_ms", TIMEOUT_MS_MAX)
        _check_limit(self, "lock_timeout_ms", TIMEOUT_MS_MAX)
        if self.lock_timeout_ms >= self.statement_timeout_ms:
            problem = f"must be below statement_timeout_ms; got {self.lock_timeout_ms}"
            raise definition_error(type(self), "lock_timeout_ms", problem)

    def audit(
        self,
        db: Any,  # noqa: ARG002 - for subclasses
        rows: Iterable[LedgerRow],  # noqa: ARG002 - for subclasses
        *,
        purged: bool = False,  # noqa: ARG002 - for subclasses
    ) -> ServiceAudit:
        """See `Service.audit`; `db` shows the app's tables in the same snapshot as `rows`."""
        return ServiceAudit({}, [])

    def reader(self, snapshot: StoreSnapshot) -> LedgerReader:
        """Return a reader for a snapshot of the ledger.

        If the deployment was copied to a data directory, the copy lacks the app's tables.
        """
        from raytx.orchestrator.storage.postgres.app_transaction import call_on_snapshot
        from raytx.orchestrator.storage.postgres.snapshot import PostgresSnapshot

        if not isinstance(snapshot, PostgresSnapshot):
            return StoreReader(snapshot)

        def audit(_state: object, rows: Iterable[LedgerRow], *, purged: bool) -> ServiceAudit:
            return call_on_snapshot(snapshot, lambda db: self.audit(db, rows, purged=purged))

        return StoreReader(snapshot, audit)


def _adapt_to_sqlalchemy(service: SqlService) -> None:
    """Replace each method that asks for SQLAlchemy with one that takes a psycopg connection."""
    if "sqlalchemy" not in sys.modules:
        return
    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

    cls = type(service)
    for name in [one for one in dir(cls) if one.startswith(_WITH_CONNECTION) or one == "audit"]:
        method = inspect.getattr_static(cls, name)
        kind = _class_of_connection(method)
        if issubclass(kind, Session | Connection):
            with from_extra("sqlalchemy", "a handler with SQLAlchemy"):
                from raytx.actors.runtime.sqlalchemy_adapter import with_sqlalchemy

            vars(service)[name] = MethodType(with_sqlalchemy(method, kind), service)
        elif kind.__module__.startswith("sqlalchemy."):
            problem = f"cannot receive a {kind.__name__}: use SQLAlchemy's Session or Connection"
            raise definition_error(cls, name, problem)


def _class_of_connection(method: object) -> type:
    """Return the class that annotates a method's first parameter after `self`, or `object`."""
    if not inspect.isfunction(method):
        return object
    for parameter in list(inspect.signature(method).parameters.values())[1:2]:
        try:
            kind = without_aliases(
                resolved(parameter.annotation, inspect.unwrap(method).__globals__)
            )
        except (NameError, TypeError, AttributeError):
            # If the method is a handler, the service's own checks report the annotation.
            return object
        if isinstance(kind, type):
            return kind
    return object


def _check_limit(service: SqlService, name: str, highest: int) -> None:
    value: object = getattr(service, name)
    if type(value) is not int or not 1 <= value <= highest:
        problem = f"must be a whole number from 1 to {highest}; got {value!r}"
        raise definition_error(type(service), name, problem)
