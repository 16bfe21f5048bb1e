"""The kinds of service, which differ in where their data is and in how a step is undone.

The kinds are closed: neither users nor plugins can add one, because the core, the audit, the deploy
check and the test tools each have rules for every kind. A new way to reach a system is a subclass
of an existing kind, as `HttpService` and `WebService` are.
"""

from enum import Enum


class ServiceKind(Enum):
    """A kind of service. Its value is the name of its base class."""

    # The state is in raytx's store, and rollback handlers undo the steps.
    COMPENSATING = "Service"
    # The state is in raytx's store, and writes are applied at the commit.
    SERIALIZABLE = "SerializableService"
    # The app's tables are in raytx's PostgreSQL database, and rollback handlers undo the steps.
    SQL = "SqlService"
    # The app's own database prepares and commits. The deployment has neither state nor ledger.
    DATABASE = "DatabaseService"

    @property
    def locks(self) -> bool:
        """Whether the operations are `transact_` handlers, whose steps are locking steps."""
        return self in (ServiceKind.SERIALIZABLE, ServiceKind.DATABASE)

    @property
    def uses_sql(self) -> bool:
        """Whether the handlers get a database connection instead of a `State`."""
        return self in (ServiceKind.SQL, ServiceKind.DATABASE)
