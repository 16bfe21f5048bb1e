"""`SqlService`: a service whose state is in the app's own tables in PostgreSQL."""

# ruff: noqa: PLC0415 - psycopg is an extra

from collections.abc import Iterable
from typing import Any, Final

from raytx.actors.runtime.databases.adapters import sql_methods
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.actors.service import Service
from raytx.application.participant import LedgerReader, LedgerRow, ServiceAudit
from raytx.definitions.service_kind import ServiceKind
from raytx.storage.tables import StoreSnapshot

# A transaction with more subtransactions than this slows down reads in all sessions.
SUBTRANSACTIONS_MAX: Final = 64


class SqlService(Service):
    """Base class of services that keep their tables in raytx's own PostgreSQL database.

    A `SqlService` has the same methods as a `Service`, but the methods receive a psycopg connection
    instead of the state. A handler runs in a savepoint of the database transaction that writes the
    step's ledger row, so the handler's writes take effect exactly once. The writes are undone if
    the handler raises an exception, or returns `Refused` or `NotYet`. In those cases, and after a
    lost connection, the handler may be called again. A handler must not commit or roll back the
    database transaction.

    Queries and the audit get a read-only connection.

    A method whose first parameter is annotated as a SQLAlchemy `Session` or `Connection` receives
    one instead. Its changes are flushed when the method returns, and its `commit` and `rollback`
    act on a savepoint within the step. SQLAlchemy therefore runs its `after_commit` listeners at
    that `commit`, even if the step is undone later.

    Keep `statement_timeout_ms` below the setting `stuck_after_ms`, or a slow statement restarts the
    service.

    Attributes:
        lock_timeout_ms: how long a statement may wait for a lock before its step is retried.
        statement_timeout_ms: how long a statement may run before its step is retried.
        batch_max: how many steps share one database transaction. The steps hold their locks until
            that transaction ends.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION, naming the method or attribute that is wrong.
    """

    raytx_kind = ServiceKind.SQL
    # This timeout is shorter than PostgreSQL's `deadlock_timeout`, so that in a deadlock with
    # another program, the step fails and the other program continues.
    lock_timeout_ms: int = 500
    statement_timeout_ms: int = 5_000
    # Using only half of the limit leaves room for each handler to create one savepoint of its own.
    batch_max: int = SUBTRANSACTIONS_MAX // 2

    def __init__(self) -> None:
        sql_methods.adapt_to_sqlalchemy(self)
        super().__init__()
        sql_methods.check_limit(self, "batch_max", SUBTRANSACTIONS_MAX)
        sql_methods.check_timeouts(self)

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
        from raytx.storage.postgres.app_transaction import call_on_snapshot
        from raytx.storage.postgres.snapshot import PostgresSnapshot

        if not isinstance(snapshot, PostgresSnapshot):
            return StoreReader(snapshot)

        def audit(_state: object, rows: Iterable[LedgerRow], *, purged: bool) -> ServiceAudit:
            return call_on_snapshot(snapshot, lambda db: self.audit(db, rows, purged=purged))

        return StoreReader(snapshot, audit)
