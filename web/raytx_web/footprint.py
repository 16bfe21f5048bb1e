"""Tells what a transaction would leave behind, to distinguish a POST that only reads."""

from typing import Final

from .lending.link import Link

# Any statement takes one of these modes on its tables, even if it finds no row.
_OWN_LOCKS: Final = """
SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND locktype IN ('advisory', 'relation')
AND mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock', 'SIReadLock')"""
_TABLES_WRITTEN: Final = """
SELECT lower(relname) FROM pg_locks JOIN pg_class ON oid = relation
WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'"""
_ROWS_WRITTEN: Final = """
SELECT sum(pg_stat_get_xact_tuples_inserted(oid) + pg_stat_get_xact_tuples_updated(oid)
    + pg_stat_get_xact_tuples_deleted(oid))
FROM pg_class WHERE relkind = 'r' AND relname <> 'raytx_marks'"""


def has_written(link: Link) -> bool:
    """A lock on a row counts too, and so does a write that was rolled back to a savepoint."""
    return link.rows("SELECT txid_current_if_assigned() IS NOT NULL") == [["t"]]


def rows_written(link: Link) -> str:
    """Return a counter that changes with every written row, but not with locks."""
    return link.rows(_ROWS_WRITTEN)[0][0]


def tables_written(link: Link) -> set[str]:
    return {name for (name,) in link.rows(_TABLES_WRITTEN)}


def has_locks(link: Link) -> bool:
    return bool(link.rows(_OWN_LOCKS))
