"""A data location that is a schema in a PostgreSQL database."""

import hashlib
import math
import os
import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path

# ruff: noqa: S608 - statements are made of constants and the names of tables
from typing import Any, Final

import msgspec
from psycopg.conninfo import conninfo_to_dict
from psycopg.errors import InsufficientPrivilege, ReadOnlySqlTransaction

from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, unreachable_error
from raytx.storage.connection_limit import ConnectionLimit
from raytx.storage.place import (
    DIRECTORY_SCHEMA,
    DeploymentRecord,
    Loss,
    Manifest,
    Place,
    ReplicaReport,
    UrlSurroundings,
    awaiting_restart,
)
from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.postgres.histories import enter_history, read_losses
from raytx.storage.postgres.lease import (
    LEASE_S,
    POLL_S,
    RENEW_S,
    Lease,
    LeaseState,
    RenewalWatch,
    overwrite_record,
    read_lease,
)
from raytx.storage.postgres.loading import load_schema, unload_schema
from raytx.storage.postgres.log_tables import PostgresLogTables
from raytx.storage.postgres.migrations import fence_owners, lacks_tables
from raytx.storage.postgres.presence import read_replicas
from raytx.storage.postgres.reader_pool import borrowed, read_deployment, run_repeatable
from raytx.storage.postgres.schema import (
    StoreEntry,
    create_deployment,
    create_store,
    read_catalog,
    table_names,
)
from raytx.storage.postgres.server_facts import read_limits
from raytx.storage.postgres.service_tables import PostgresServiceTables
from raytx.storage.postgres.snapshot import PostgresSnapshot, snapshots_of_all
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.processes import is_local, this_process
from raytx.storage.tables import LOG_KIND, StoreError, StoreSnapshot, service_kind, service_of
from raytx.wire.runs import of_fence

# How long a supervisor waits for the database to store its record, and to store a new run.
WRITE_S_MAX = 2.0
BEGIN_S_MAX = 30.0
# A deployment that does not outlive its supervisor counts as stopped once the supervisor has been
# silent for this long.
SILENT_S_MAX = 15.0

# A table and its partitions: the name, whether it stores rows itself, the lower bound of its range,
# and whether it has statistics on a column that can hold users' content.
_PARTS: Final = """
SELECT c.relname::text, c.relkind = 'r',
    coalesce(split_part(pg_get_expr(c.relpartbound, c.oid), '''', 2), ''),
    EXISTS (SELECT FROM pg_stats s WHERE s.schemaname = current_schema() AND s.tablename = c.relname
        AND s.attname IN ('data', 'business_key', 'label', 'result', 'value'))
FROM pg_class c
WHERE c.oid = to_regclass(?) OR c.oid IN (SELECT relid FROM pg_partition_tree(to_regclass(?)))
"""
_IS_TEXT: Final = (
    "SELECT atttypid = 'text'::regtype FROM pg_attribute "
    "WHERE attrelid = to_regclass(?) AND attnum > 0 AND NOT attisdropped ORDER BY attnum"
)

# The variables from which libpq takes the parts of an address that a URL leaves out.
_VARIABLES: Final = {
    "host": "PGHOST",
    "hostaddr": "PGHOSTADDR",
    "port": "PGPORT",
    "dbname": "PGDATABASE",
    "service": "PGSERVICE",
}
_SERVICE_FILES: Final = ("PGSERVICEFILE", "PGSYSCONFDIR")


class PostgresPlace(Place):
    """A deployment in PostgreSQL; its directory on this machine holds nothing permanent.

    In a supervisor, `lease` is the lease under which the deployment record and the run id are
    written.

    The directory is named after the URL's text, so a copy whose URL is spelt alike may share it
    with the original. `_local_record` keeps the two apart.
    """

    is_shared = True
    key_length_max = PostgresServiceTables.key_length_max

    def __init__(self, url: DatabaseUrl) -> None:
        super().__init__(url.directory())
        self.url = url
        self.data = url.text
        self.lease: Lease | None = None

    def exists(self) -> bool:
        return self.manifest() is not None

    def manifest(self) -> Manifest | None:
        catalog, _ = read_deployment(self.url)
        return _manifest_of(catalog) if catalog else None

    def create_stores(
        self, services: Iterable[str], progress: Callable[[str], None] = lambda _: None
    ) -> Manifest:
        kinds = (LOG_KIND, *map(service_kind, services))
        catalog, _ = read_deployment(self.url)
        if all(kind in catalog for kind in kinds):
            run_repeatable(self.url, enter_history)
            return _manifest_of(catalog)
        with borrowed(self.url) as connection, connection.driver.transaction():
            # Take a lock, because supervisors on several machines may start at once.
            connection.rows(
                "SELECT pg_advisory_xact_lock(hashtext(?))", [f"raytx {self.url.schema}"]
            )
            # Only a lock on a table refreshes the session's cache of names, which would otherwise
            # hide the tables that another supervisor has created during the wait.
            connection.rows("SELECT 1 FROM pg_namespace LIMIT 1")
            catalog = read_catalog(connection, self.url)
            if not catalog:
                create_deployment(connection, self.url)
            for kind in kinds:
                if kind not in catalog:
                    progress(f"creating the tables of {kind.rpartition('/')[2]}")
                    catalog[kind] = create_store(connection, kind)
            enter_history(connection)
        return _manifest_of(catalog)

    def open_log(self, run: str) -> PostgresLogTables:
        return PostgresLogTables(self.url, LOG_KIND, run)

    def open_service(self, name: str, run: str) -> PostgresServiceTables:
        return PostgresServiceTables(self.url, service_kind(name), run)

    def read_log(self) -> PostgresSnapshot:
        return PostgresSnapshot(self.url, LOG_KIND)

    def read_service(self, name: str) -> PostgresSnapshot:
        return PostgresSnapshot(self.url, service_kind(name))

    def read_all(self) -> AbstractContextManager[Mapping[str, StoreSnapshot]]:
        return snapshots_of_all(self.url)

    def load(
        self, snapshots: Mapping[str, StoreSnapshot], progress: Callable[[str], None]
    ) -> Manifest:
        load_schema(self.url, snapshots, progress)
        return self.create_stores(())

    def unload(self) -> None:
        unload_schema(self.url)

    def read_note(self, name: str) -> Any:
        query = "SELECT json FROM notes WHERE name = ?"
        text = run_repeatable(self.url, lambda reader: reader.value(query, [name]))
        return text and msgspec.json.decode(text)

    def write_note(self, name: str, value: object) -> None:
        with borrowed(self.url) as connection:
            connection.rows(
                "INSERT INTO notes VALUES (?, ?) "
                "ON CONFLICT (name) DO UPDATE SET json = excluded.json",
                [name, msgspec.json.encode(value).decode()],
            )

    def begin_run(self, run: str) -> None:
        if self.lease is None:
            with borrowed(self.url) as connection:
                connection.rows("UPDATE deployment SET run = ?", [run])
        elif not self.lease.write(BEGIN_S_MAX, run=run):
            why = "another supervisor has taken over" if self.lease.is_lost else "no answer"
            raise unreachable_error(f"{self.data}: cannot begin a run: {why}")

    def hand_over(self, record: DeploymentRecord) -> None:
        assert self.lease is not None
        # The lease keeps sending the write, so it may still take effect after a timeout.
        while not self.lease.write(BEGIN_S_MAX, record=record, run=record.run):
            if self.lease.is_lost:
                raise unreachable_error(f"{self.data}: another supervisor has taken over")
        super().write_record(record)

    def end_run(self, services: Iterable[str]) -> None:
        """Open every store under a run that has no actors, to fence any remaining actor."""
        run = of_fence(uuid.uuid4().hex)
        self.begin_run(run)
        with borrowed(self.url) as connection:
            if lacks_tables(connection, self.url):
                fence_owners(connection)
                return
        try:
            for service in ("", *services):
                # A damaged store can be skipped, because no actor can open it either.
                with suppress(DefiniteError):
                    (self.open_service(service, run) if service else self.open_log(run)).close()
        except StoreError as error:
            raise unreachable_error(f"{error}: repeat `raytx down`") from error

    def acquire(
        self, must_stop: Callable[[], None], waiting: Callable[[str], None] | None = None
    ) -> None:
        if not self.exists():
            self.create_stores(())
        lease = Lease(self.url, must_stop)
        has_told = False
        while True:
            state = read_lease(self.url)
            record = self.running_in(state)
            if record is None or record.owner == this_process():
                if lease.try_take(state):
                    self.lease = lease
                    return
            elif waiting is None or _is_surely_running(record) or lease.sees_renewal(state):
                raise self.in_use(record)
            if waiting and not has_told and state.holder and state.age_s > 2 * RENEW_S:
                has_told = True
                waiting(_describe_wait(state))
            time.sleep(POLL_S)

    def release(self) -> None:
        lease = self.lease
        self.lease = None
        if lease is not None:
            lease.release(WRITE_S_MAX)

    def in_use(self, record: DeploymentRecord) -> DefiniteError:
        where = f"the Ray cluster {record.address}" if record.on_cluster else record.host
        where = f"instances, last on {record.host}" if record.has_replicas else where
        return DefiniteError(
            ErrorCode.DATA_DIR_IN_USE,
            f"a deployment is already running on {self.data} (on {where}): use it, stop it "
            "(`raytx down`, or end the program that started it), or choose another schema",
        )

    def prepare(self) -> None:
        if self.is_lent():
            raise DefiniteError(
                ErrorCode.DATA_DIR_IN_USE,
                f"{self.path} is in use by a deployment whose URL is also {self.data}, but leads "
                "to another database: set XDG_STATE_HOME to another directory",
            )
        super().prepare()

    def is_lent(self) -> bool:
        record = None
        # The caller that needs the record reports any damage.
        with suppress(DefiniteError):
            record = super().record()
        # A copy's own record has no namespace, but still names the original's owner.
        if record is None or record.state == "stopped" or not record.namespace:
            return False
        if not self._has_owner(record):
            return False
        # A replica that has been replaced is no longer in the database's record either.
        if record.on_cluster and self._has_route_of(record):
            return False
        return self._local_record() is None

    def surroundings(self) -> UrlSurroundings:
        return surroundings_of(self.url)

    def record(self) -> DeploymentRecord | None:
        local = self._local_record()
        if self._is_running_here(local):
            return local
        try:
            state = read_lease(self.url)
        except IndefiniteError:
            if local is None:
                raise
            return local
        # If the server has restarted since an owner was killed, only this machine can vouch for
        # the processes that it has left.
        is_left_here = local is not None and not local.on_cluster and is_local(local.owner)
        if is_left_here and not state.is_confirmed and _run_of(state.record) == _run_of(local):
            return local
        return state.record

    def running(self) -> DeploymentRecord | None:
        """Find the running deployment, on this machine or else through its lease in the database.

        Clients on other machines depend on that lease, so they get E_UNREACHABLE if they connect
        while the server is down.
        """
        return self._running_here() or self.running_in(read_lease(self.url))

    def replicas(self) -> list[ReplicaReport]:
        return read_replicas(self.url)

    def connection_limits(self) -> Sequence[ConnectionLimit]:
        return read_limits(self.url)

    def is_attended(self) -> bool:
        if self._running_here():
            return True
        watch = RenewalWatch()
        until_s = time.monotonic() + SILENT_S_MAX
        while True:
            state = read_lease(self.url)
            record = self.running_in(state)
            if not record:
                return False
            has_expired = watch.has_expired((state.term, state.renewals))
            if watch.saw_renewal and state.holder == record.owner:
                return True
            # Any other deployment counts as stopped a little later.
            if record.on_cluster and (has_expired or time.monotonic() > until_s):
                return False
            time.sleep(POLL_S)

    def running_in(self, state: LeaseState) -> DeploymentRecord | None:
        record = state.record
        if record is None or record.state == "stopped":
            return None
        is_owned = state.holder == record.owner and state.is_taken(SILENT_S_MAX)
        return record if record.on_cluster or is_owned else None

    def write_record(self, record: DeploymentRecord) -> None:
        if self.lease is None:
            is_lent = self.is_lent()
            overwrite_record(self.url, record)
            if is_lent:
                return
        else:
            self.lease.write(WRITE_S_MAX, record=record)
        super().write_record(record)

    def store_code(self, digest: str, archive: bytes) -> None:
        """Store a packed copy of the app's code, and delete the copies that are no longer used."""
        with borrowed(self.url) as connection:
            connection.rows(
                "DELETE FROM code USING deployment WHERE digest NOT IN (?, request) "
                "AND strpos(record, digest) = 0",
                [digest],
            )
            connection.rows(
                "INSERT INTO code VALUES (?, ?) ON CONFLICT DO NOTHING", [digest, archive]
            )

    def code_archive(self, digest: str) -> bytes | None:
        with borrowed(self.url) as connection:
            rows = connection.rows("SELECT archive FROM code WHERE digest = ?", [digest])
        return rows[0][0] if rows else None

    def _running_here(self) -> DeploymentRecord | None:
        """Find a deployment that a local process owns or restarts, even if the server is down."""
        record = self._local_record()
        return record if self._is_running_here(record) else awaiting_restart(record)

    def _is_running_here(self, record: DeploymentRecord | None) -> bool:
        if record is None or record.state == "stopped" or record.on_cluster:
            return False
        return self._has_owner(record)

    def _local_record(self) -> DeploymentRecord | None:
        """Return the directory's record, unless its owner may have reached another database.

        The server is asked only if the owner's surroundings differ from those of this process.
        """
        record = super().record()
        if record is None or record.surroundings == self.surroundings():
            return record
        try:
            state = read_lease(self.url)
        except IndefiniteError:
            return record if self._has_route_of(record) else None
        # A copy's record keeps the original's owner until the copy starts, but not its namespace.
        stored = state.record if state.is_confirmed else None
        return record if stored and stored.namespace and stored.owner == record.owner else None

    def _has_route_of(self, record: DeploymentRecord) -> bool:
        """Ignore the mounts, since a service manager often gives a process its own."""
        if record.surroundings is None:
            return is_self_contained(self.url)
        return record.surroundings.route == self.surroundings().route

    def losses(self) -> list[Loss]:
        return sorted([*run_repeatable(self.url, read_losses), *super().losses()])

    def record_failover(self) -> None:
        # Data that can only be read, as on a standby, is taken as it is.
        read_only = suppress(ReadOnlySqlTransaction, InsufficientPrivilege)
        with borrowed(self.url) as connection, read_only:
            enter_history(connection)

    def renew_statistics(self) -> None:
        with borrowed(self.url) as connection:
            renew_statistics(connection)


def _run_of(record: DeploymentRecord | None) -> str:
    return record.run if record else ""


def _manifest_of(catalog: Mapping[str, StoreEntry]) -> Manifest:
    services = {service_of(kind): entry.uuid for kind, entry in catalog.items() if kind != LOG_KIND}
    return Manifest(DIRECTORY_SCHEMA, catalog[LOG_KIND].uuid, services)


def _is_surely_running(record: DeploymentRecord) -> bool:
    """Only its lease shows whether a supervisor in another container is still alive."""
    return record.on_cluster or is_local(record.owner)


def _describe_wait(state: LeaseState) -> str:
    """Even an old lease must be watched for a while, since the database may have been down."""
    host = state.record.host if state.record else "another machine"
    left_s = math.ceil(max(SILENT_S_MAX - state.age_s, LEASE_S))
    return f"the deployment on {host} has fallen silent: waiting {left_s} s for its lease to expire"


def renew_statistics(connection: PostgresConnection) -> None:
    """Analyze each table that has statistics on its content again. Writers do not wait."""
    for table in sorted(table_names(connection)):
        parts = connection.rows(_PARTS, (table, table))
        sampled = [name for name, _, _, is_sampled in parts if is_sampled]
        if table in sampled:
            # Analyzing a partitioned table analyzes all of its partitions too.
            sampled = [name for name, *_ in parts]
        bounds = {name: bound for name, has_rows, bound, _ in parts if has_rows and name in sampled}
        if bounds:
            _analyze(connection, [table] if table in sampled else sampled, bounds)


def _analyze(connection: PostgresConnection, tables: list[str], bounds: dict[str, str]) -> None:
    # ANALYZE keeps the old statistics of an empty table, so give each one a blank row. No other
    # session ever sees that row.
    with connection.driver.transaction():
        blanks = {name: _insert_blank(connection, name, bound) for name, bound in bounds.items()}
        connection.script(f"ANALYZE {', '.join(tables)}")
        for name, row in blanks.items():
            connection.script(f"DELETE FROM {name} WHERE ctid = '{row}'")


def _insert_blank(connection: PostgresConnection, table: str, bound: str) -> str:
    """Insert a row that conflicts with no other, and return its location."""
    text = f"'{bound}{uuid.uuid4().hex}'"
    values = [text if is_text else "'-1'" for (is_text,) in connection.rows(_IS_TEXT, (table,))]
    insert = f"INSERT INTO {table} VALUES ({', '.join(values)}) RETURNING ctid::text"
    return str(connection.value(insert))


def surroundings_of(url: DatabaseUrl) -> UrlSurroundings:
    route = repr([*(os.environ.get(name, "") for name in _variables_of(url)), _namespace("net")])
    digest = hashlib.blake2b(route.encode(), digest_size=8).hexdigest()
    return UrlSurroundings(digest, _namespace("mnt"))


def is_self_contained(url: DatabaseUrl) -> bool:
    """Whether a URL names its server and database, and takes nothing from the environment."""
    is_named = conninfo_to_dict(url.conninfo).keys() >= {"host", "dbname"}
    return is_named and not any(map(os.environ.get, _variables_of(url)))


def _variables_of(url: DatabaseUrl) -> list[str]:
    given = conninfo_to_dict(url.conninfo)
    names = [variable for option, variable in _VARIABLES.items() if option not in given]
    # A database is named after its user by default.
    if not given.keys() & {"dbname", "user"}:
        names.append("PGUSER")
    if "service" in given or os.environ.get("PGSERVICE"):
        names += _SERVICE_FILES
    return names


def _namespace(kind: str) -> str:
    with suppress(OSError):
        return str(Path("/proc/self/ns", kind).readlink())
    return ""
