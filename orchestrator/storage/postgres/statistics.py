"""Renews the planner's statistics, in which PostgreSQL keeps samples of erased content."""

# ruff: noqa: S608 - statements are made of constants and the names of tables

import uuid
from typing import Final

from raytx.orchestrator.storage.postgres.connection import PostgresConnection
from raytx.orchestrator.storage.postgres.schema import table_names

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
