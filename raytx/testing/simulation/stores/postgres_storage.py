"""The real PostgreSQL engine under the simulator, in a scratch schema.

All processes of a schedule share one connection and one transaction, which is rolled back at the
end. A savepoint takes the place of each commit. A schedule therefore needs no new tables,
connections or syncs, and the same seed always gives the same trace.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psycopg

from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.actors.runtime.under_test.blocked_connections import allow
from raytx.application.app import App
from raytx.application.participant import LedgerReader, LedgerRow, ServiceAudit
from raytx.definitions.service_kind import ServiceKind
from raytx.errors import DefiniteError, config_error
from raytx.storage.app_sql import Timeouts
from raytx.storage.memory.journal import Point
from raytx.storage.postgres.app_tables import AppTables
from raytx.storage.postgres.connection import (
    PostgresConnection,
    PostgresSql,
    damaged,
    may_pass,
    user_error,
)
from raytx.storage.postgres.histories import enter_history
from raytx.storage.postgres.log_tables import PostgresLogTables
from raytx.storage.postgres.schema import StoreEntry, create_deployment, create_store, read_meta
from raytx.storage.postgres.service_tables import PostgresServiceTables
from raytx.storage.postgres.tables import PostgresTables
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.tables import (
    LOG_KIND,
    Columns,
    LogTables,
    ServiceTables,
    StoreError,
    StoreSnapshot,
    service_kind,
)
from raytx.testing.databases.scratch_database import (
    IDLE_TIMEOUT,
    PREFIX,
    ScratchDatabase,
    dropping,
    scratch_database,
)
from raytx.testing.simulation.stores.storage import InitialState, SqlStores, StoreHost, Stores


@dataclass(frozen=True, slots=True)
class Schema:
    """The tables of all stores, for one cluster at a time."""

    url: DatabaseUrl
    connection: PostgresConnection
    catalog: Mapping[str, StoreEntry]

    def __call__(self, world: StoreHost) -> Stores:
        return PostgresStores(self, world)


@contextmanager
def scratch_schema(
    app: App, database: DatabaseUrl, tables: Path | None = None
) -> Iterator[InitialState]:
    """Create empty stores in a temporary schema. Any schema in the URL is ignored.

    If `tables` names the schema file of an app with a `SqlService`, the new schema is created in a
    scratch database. Otherwise a run that is killed may leave its `raytx_test_...` schema behind,
    which, unlike a scratch database, the next run does not drop.

    Raises:
        DefiniteError: E_CONFIG or E_DATA_DIR if the role or the database is unsuitable.
        IndefiniteError: E_UNREACHABLE.
    """
    if tables is not None:
        with scratch_database(database, tables) as scratch:
            empty = _create(scratch, scratch.url, app)
            scratch.save()
            yield empty
        return
    url = database._replace(schema=PREFIX + secrets.token_hex(8))
    try:
        with closing(PostgresConnection(url, "test", **database.secrets())) as connection:
            if not connection.value("SELECT has_database_privilege(current_database(), 'CREATE')"):
                raise config_error(
                    f"--postgres: {url.text}: the role may not create a scratch schema: "
                    "grant it CREATE on the database, or name another database"
                )
            try:
                yield _create(connection, url, app)
            finally:
                connection.close()
                statement = f"DROP SCHEMA IF EXISTS {url.schema} CASCADE"
                with dropping(database, statement) as new:
                    new.script(statement)
    except psycopg.Error as error:
        raise user_error(url, error) from error


class PostgresStores(SqlStores):
    """The stores of one cluster. If the real server had an `outage`, `close` raises that error."""

    saves_a_copy = False

    def __init__(self, schema: Schema, world: StoreHost) -> None:
        super().__init__(world)
        self.schema = schema
        connection = schema.connection
        self.outage: psycopg.Error | None = None
        self._database = connection if isinstance(connection, ScratchDatabase) else None
        if self._database is None:
            connection.script(f"BEGIN; {IDLE_TIMEOUT}")
        else:
            self._database.restore()

    def open_log(self) -> LogTables:
        return _LogTables(self, "log", self._world.run)

    def open_service(self, name: str) -> ServiceTables:
        has_own_tables = self._world.app.by_service[name].raytx_kind is ServiceKind.SQL
        tables_class = _AppTables if has_own_tables else _ServiceTables
        return tables_class(self, name, self._world.run)

    def read_service(self, name: str) -> LedgerReader:
        service: Any = self._world.app.by_service[name]
        database = self._database
        if database is None or service.raytx_kind is not ServiceKind.SQL:
            return super().read_service(name)

        def audit(_state: object, rows: Iterable[LedgerRow], *, purged: bool) -> ServiceAudit:
            # Read the ledger first, because the audit uses the same connection with different
            # settings.
            ledger = iter(list(rows))
            check: Callable[..., ServiceAudit] = partial(service.audit, purged=purged)
            return database.read(Timeouts(0, 0), check, ledger)

        return StoreReader(self._read(name), audit)

    def save(self) -> Callable[[StoreHost], Stores]:
        self.schema.connection.script("COMMIT")
        if self._database is not None:
            self._database.save()
        return self.schema

    def close(self) -> None:
        if self.outage is not None:
            raise self.outage
        self.schema.connection.driver.rollback()

    def at(self, point: Point, name: str) -> None:
        """Possibly crash the process or fail its write transaction, before or after a commit."""
        self._world.point(point.value, name)
        if self._has_disk_error(points_per_commit=2):
            self._world.observe("failed_sync")
            raise StoreError("a failed commit")

    def _read(self, name: str) -> StoreSnapshot:
        return _Snapshot(self.schema.connection, self.schema.catalog[name])


class _SimulatedTables(PostgresTables):
    """A store's owner that uses the schedule's shared connection."""

    def __init__(self, stores: PostgresStores, role: str, run: str) -> None:
        self._stores = stores
        self._role = role
        super().__init__(stores.schema.url, stores.schema.catalog[role].kind, run)
        # Never measure the store's size, which the simulation does not use.
        self._size_due_s = math.inf

    def commit(self, *, sync: bool = True) -> None:
        self._stores.at(Point.WRITE, self._role)
        super().commit(sync=sync)
        self._stores.at(Point.SYNCED, self._role)

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        def write(connection: PostgresConnection) -> list[Columns]:
            with connection.driver.transaction():
                return connection.rows(query, values)

        is_write = query.startswith(self._function.call)
        return self._call(write) if is_write else super().rows(query, values)

    def _plan_again(self, changes: object) -> None:
        """Keep the query plans, because the tables stay small."""

    def _note(self, error: psycopg.Error) -> None:
        """Do not retry, because the schedule's transaction has failed."""
        if may_pass(error):
            self._stores.outage = self._stores.outage or error
        raise error

    def _connect(self) -> PostgresConnection:
        self._connection = self._stores.schema.connection
        self._warnings = []
        return self._connection

    def _disconnect(self) -> None:
        """Keep the connection open, because other processes share it."""


class _LogTables(_SimulatedTables, PostgresLogTables):
    pass


class _ServiceTables(_SimulatedTables, PostgresServiceTables):
    pass


class _AppTables(AppTables, _ServiceTables):
    def commit(self, *, sync: bool = True) -> None:
        try:
            super().commit(sync=sync)
        except BaseException:
            # A real server would roll back when the crashed process loses its connection.
            self.rollback()
            raise

    def _take_over(self, connection: PostgresConnection, run: str) -> None:
        """Do not terminate the predecessor's session, which all processes share."""
        super(AppTables, self)._take_over(connection, run)


class _Snapshot(PostgresSql, StoreSnapshot):
    """Reads on the schedule's connection, while no process runs."""

    def __init__(self, connection: PostgresConnection, store: StoreEntry) -> None:
        self._connection = connection
        self._store = store
        self.prefix = store.prefix
        self.renew()

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        return self._connection.rows(query, values)

    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        return iter(self.rows(query, values))

    def renew(self) -> None:
        self.meta = {**read_meta(self._connection, self._store), "uuid": self._store.uuid}

    def damaged(self, reason: str) -> DefiniteError:
        return damaged(self._store.kind, reason)

    def close(self) -> None:
        """Keep the connection open, because other processes share it."""


def _create(connection: PostgresConnection, url: DatabaseUrl, app: App) -> InitialState:
    allow(connection.driver)
    kinds = {"log": LOG_KIND} | {name: service_kind(name) for name in app.by_service}
    with connection.driver.transaction():
        create_deployment(connection, url)
        catalog = {role: create_store(connection, kind) for role, kind in kinds.items()}
        enter_history(connection)
    return InitialState(app, Schema(url, connection, catalog))
