"""Upgrade the tables of an earlier release to this program's version.

All stores are migrated in one transaction, so an interrupted upgrade leaves the old version and can
be run again. Every actor migrates before it opens its store, so a migration that a failover has
lost is repeated. Supervisors and readers never migrate.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from psycopg import Rollback

from raytx.storage.migrations.postgres_steps import SCHEMA_VERSION
from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.postgres.days import create_partitions
from raytx.storage.postgres.histories import enter_history
from raytx.storage.postgres.schema import CLAIM, StoreEntry, partitioned_tables, read_catalog
from raytx.storage.postgres.spans import read_layout
from raytx.storage.postgres.url import DatabaseUrl
from raytx.telemetry.event_log import log_event
from raytx.wire.runs import is_fence, of_start

# Claims every store's next number for a nonexistent owner.
_FENCE_OWNERS: Final = """
INSERT INTO turns SELECT DISTINCT ON (store) store, number + 1, -1, decisions, at
FROM turns ORDER BY store, number DESC"""
# Only a function's owner may replace it. An older `claim` is correct, but deletes more slowly.
_OWNS_CLAIM: Final = """
SELECT pg_has_role(proowner, 'USAGE') FROM pg_proc
WHERE oid = to_regprocedure('claim(bigint, bigint, bigint, bigint, bigint)')"""


def migrate(connection: PostgresConnection, url: DatabaseUrl, run: str) -> None:
    """Migrate for an owner in `run`, unless that run has been replaced or only fences."""
    stores = _outdated(connection, url)
    if not stores or is_fence(run):
        return
    with _between_writes(connection):
        if stores := _outdated(connection, url):
            for store in stores:
                _migrate_store(connection, store)
            if connection.value(_OWNS_CLAIM):
                connection.script(CLAIM)
            # Fence the owners that run an earlier release, because they would create and drop daily
            # partitions without those of the new tables.
            connection.script(_FENCE_OWNERS)
            current = connection.value(
                "UPDATE deployment SET schema = ? RETURNING run", [SCHEMA_VERSION]
            )
            # A replica of the earlier release may have taken over again.
            if of_start(current) not in ("", of_start(run)):
                raise Rollback
            versions = f"from version {stores[0].version} to {SCHEMA_VERSION}"
            log_event("migrated", message=f"{url.text}: {versions}")


def lacks_tables(connection: PostgresConnection, url: DatabaseUrl) -> bool:
    """Whether the stores lack a table or an index, without which no owner can open them."""
    return any(store.migration for store in _outdated(connection, url))


def fence_owners(connection: PostgresConnection) -> None:
    """Fence the owners of all stores, whatever their version."""
    with _between_writes(connection):
        connection.script(_FENCE_OWNERS)


@contextmanager
def _between_writes(connection: PostgresConnection) -> Iterator[None]:
    # Enter the history before fencing the owners, because the commits that a failover lost are
    # counted from the last claims.
    enter_history(connection)
    with connection.driver.transaction():
        # The lock waits for write transactions in progress, and for any other process that is
        # migrating.
        connection.script("LOCK TABLE turns IN EXCLUSIVE MODE")
        yield


def _outdated(connection: PostgresConnection, url: DatabaseUrl) -> list[StoreEntry]:
    return [
        entry for entry in read_catalog(connection, url).values() if entry.version < SCHEMA_VERSION
    ]


def _migrate_store(connection: PostgresConnection, store: StoreEntry) -> None:
    connection.script(store.migration)
    if tables := partitioned_tables(store.migration):
        for partition in read_layout(connection, store).partitions:
            create_partitions(connection, tables, partition.suffix, partition.first, partition.end)
