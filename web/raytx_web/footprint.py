"""Tells what a transaction would leave behind, to distinguish a POST that only reads."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from .lending.link import Link

# Any statement takes one of these modes on its tables, even if it finds no row.
_OWN_LOCKS: Final = """
SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND locktype IN ('advisory', 'relation')
AND mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock', 'SIReadLock')"""
_OWN_IDS: Final = """
SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'"""
# The check of a foreign key scans its table too, but takes neither of these modes.
_COUNTS: Final = """
SELECT lower(relname), sum(pg_stat_get_xact_numscans(c.oid) + coalesce((
    SELECT sum(pg_stat_get_xact_numscans(indexrelid)) FROM pg_index WHERE indrelid = c.oid), 0)),
    sum(is_written::int * (pg_stat_get_xact_tuples_inserted(c.oid)
    + pg_stat_get_xact_tuples_updated(c.oid) + pg_stat_get_xact_tuples_deleted(c.oid)))
FROM pg_class c JOIN (
    SELECT relation, bool_or(mode = 'RowExclusiveLock') AS is_written FROM pg_locks
    WHERE pid = pg_backend_pid() AND mode IN ('AccessShareLock', 'RowExclusiveLock') GROUP BY 1
) used ON c.oid = relation WHERE relkind = 'r' AND c.oid >= 16384 AND relname !~ '^raytx_'
AND relpersistence <> 't' GROUP BY 1"""


class TableCounts(NamedTuple):
    """The scans and the written rows of each table that the transaction has used so far."""

    reads: Mapping[str, int]
    writes: Mapping[str, int]


def has_written(link: Link) -> bool:
    """A lock on a row counts too, and so does a write that was rolled back to a savepoint."""
    return link.rows("SELECT txid_current_if_assigned() IS NOT NULL") == [["t"]]


def writing_levels(link: Link) -> int:
    """Count the transaction and its open savepoints, as far as they have written."""
    return len(link.rows(_OWN_IDS))


def has_locks(link: Link) -> bool:
    return bool(link.rows(_OWN_LOCKS))


def table_counts(link: Link) -> TableCounts:
    rows = link.rows(_COUNTS)
    return TableCounts(*({row[0]: int(row[at]) for row in rows} for at in (1, 2)))


def tables_changed(before: Mapping[str, int], after: Mapping[str, int]) -> set[str]:
    return {table for table, count in after.items() if count > before.get(table, 0)}
