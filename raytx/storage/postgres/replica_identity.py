"""Gives a replica identity to the two tables that have no primary key, `records` and `keys`.

PostgreSQL rejects updates and deletes in a published table that has neither. The identity is a
unique index, because REPLICA IDENTITY FULL would send erased content to every subscriber again.
"""

from typing import Final

from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.tables import SqlQuery

# Each table's index in the first schema, which the unique index replaces.
_FIRST_INDEXES: Final = {"records": "records_sequence_idx", "keys": "keys_digest_idx"}
_STATEMENTS: Final = """
SELECT format('ALTER TABLE %s REPLICA IDENTITY USING INDEX %s;', indrelid::regclass, relid)
FROM pg_partition_tree(to_regclass(?)) JOIN pg_index ON indexrelid = relid
JOIN pg_class owner ON owner.oid = indrelid
WHERE NOT indisreplident AND relreplident <> 'f' AND ? IN ('', relname::text) ORDER BY level"""


def identify_partition(connection: PostgresConnection, table: str, partition: str) -> None:
    """Set the identity of a partition that was just attached, since it inherits none."""
    if table in _FIRST_INDEXES:
        _identify(connection, table, partition)


def are_identified(connection: PostgresConnection) -> bool:
    """Whether `identify_tables` has nothing to do."""
    exists = "SELECT 1 WHERE to_regclass(?) IS NOT NULL"
    queries = [SqlQuery(exists, [index]) for index in _FIRST_INDEXES.values()]
    queries += [SqlQuery(_STATEMENTS, [f"raytx_{table}_identity", ""]) for table in _FIRST_INDEXES]
    return not any(connection.together(*queries))


def identify_tables(connection: PostgresConnection) -> None:
    """Set every missing identity. This waits for readers, so it cannot be part of a migration."""
    for table, index in _FIRST_INDEXES.items():
        connection.script(f"DROP INDEX IF EXISTS {index}")
        _identify(connection, table)


def _identify(connection: PostgresConnection, table: str, partition: str = "") -> None:
    for (statement,) in connection.rows(_STATEMENTS, [f"raytx_{table}_identity", partition]):
        connection.script(statement)
