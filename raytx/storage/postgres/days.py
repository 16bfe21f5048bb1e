"""Daily partitions, which let `DROP TABLE` remove old transactions without leaving dead rows.

A row belongs to the day (UTC) of its transaction's id. The first write transaction that needs a
day's partitions creates them, without waiting for readers. An expired day's partitions are dropped.
If a few rows must stay, such as those of a parked transaction, they are copied into smaller
replacement partitions. If many rows must stay, such as those of sleeping flows, the partitions are
kept and the expired rows are deleted instead. `spans.py` later merges the days that remain.

A partition is not dropped while an audit or a dump is reading it. PostgreSQL locks every partition
that a statement reads, and an audit locks all of them at once, so a long retention period needs a
higher `max_locks_per_transaction`.
"""


# ruff: noqa: S608 - statements are made of constants and the names of tables

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

import psycopg

from raytx.storage.log_rows import BUCKET_DIGITS
from raytx.storage.postgres.connection import PostgresConnection, array
from raytx.storage.postgres.replica_identity import identify_partition
from raytx.storage.postgres.schema import LATE_MS, StoreEntry
from raytx.wire.ids import oldest_id

DAY_MS: Final = 86_400_000
# A day divides evenly into buckets of the time index.
_BUCKETS_A_DAY: Final = DAY_MS // 256
# From this many kept rows on, deleting a day's expired rows may be quicker than copying the others.
MANY_KEPT: Final = 1_000
_THE_DAY: Final = "WHERE store = ? AND day = ?"


class Kept(NamedTuple):
    """The rows that outlive their day, selected by a column and a list of its values."""

    column: str
    kind: str
    values: Sequence[str | bytes | int]


def none_of(column: str, kind: str) -> str:
    """Build the SQL condition that a column's value is not in an array, for use in `unless_read`.

    PostgreSQL 14 would compare every row with every value if this were written with `<> ALL`.
    """
    return f"({column} = ANY(?::{kind}[])) IS FALSE"


def days_of(transactions: Iterable[str]) -> set[int]:
    """The days of these ids, counted from 1970."""
    buckets = {txn[:BUCKET_DIGITS] for txn in transactions}
    return {int(bucket, 16) // _BUCKETS_A_DAY for bucket in buckets}


def is_expired(day: int, watermark_ms: int) -> bool:
    """Whether a day's transactions, except late ones, all ended before the watermark."""
    return (day + 1) * DAY_MS + LATE_MS <= watermark_ms


def bounds_of(day: int) -> tuple[str, str]:
    """The inclusive lower bound and the exclusive upper bound of a day's ids."""
    return oldest_id(day * DAY_MS)[:BUCKET_DIGITS], oldest_id((day + 1) * DAY_MS)[:BUCKET_DIGITS]


def suffix_of(connection: PostgresConnection, store: StoreEntry, day: int) -> str:
    rewrites = connection.value(f"SELECT rewrites FROM days {_THE_DAY}", [store.number, day])
    return day_suffix(day, rewrites)


def day_suffix(day: int, rewrites: int) -> str:
    date = time.strftime("%Y%m%d", time.gmtime(day * DAY_MS // 1_000))
    return f"_{date}_{rewrites}" if rewrites else f"_{date}"


def create_day(connection: PostgresConnection, store: StoreEntry, day: int) -> None:
    """Create a day's partitions, in the caller's transaction."""
    connection.rows("INSERT INTO days VALUES (?, ?)", [store.number, day])
    create_partitions(connection, store.by_day, day_suffix(day, 0), day, day + 1)


def create_partitions(
    connection: PostgresConnection, tables: Iterable[str], suffix: str, first: int, end: int
) -> None:
    for table in tables:
        # Create and attach separately, because `CREATE TABLE ... PARTITION OF` would wait for every
        # reader.
        connection.script(f"CREATE TABLE {table}{suffix} (LIKE {table})")
        attach(connection, table, suffix, first, end)


def drop_day(
    connection: PostgresConnection, store: StoreEntry, day: int, kept: Mapping[str, Kept]
) -> None:
    """Drop a day's rows except the kept ones, in the caller's transaction."""
    old = suffix_of(connection, store, day)
    if _is_mostly_kept(connection, old, kept):
        for table, (column, kind, values) in kept.items():
            query = f"DELETE FROM {table}{old} WHERE {none_of(column, kind)}"
            connection.rows(query, [array(kind, values)])
        return
    connection.script(f"LOCK TABLE {', '.join(store.by_day)}")
    if not any(table.values for table in kept.values()):
        connection.script(f"DROP TABLE {', '.join(table + old for table in kept)}")
        connection.rows(f"DELETE FROM days {_THE_DAY}", [store.number, day])
        return
    # Give the new partitions new names. Otherwise a pg_dump that has just started would see empty
    # tables instead of failing.
    connection.rows(f"UPDATE days SET rewrites = rewrites + 1 {_THE_DAY}", [store.number, day])
    new = suffix_of(connection, store, day)
    for table, (column, kind, values) in kept.items():
        connection.script(f"CREATE TABLE {table}{new} (LIKE {table})")
        connection.rows(
            f"INSERT INTO {table}{new} SELECT * FROM {table}{old} "
            f"WHERE {column} = ANY(?::{kind}[])",
            [array(kind, values)],
        )
        connection.script(f"DROP TABLE {table}{old}")
        attach(connection, table, new, day, day + 1)


def attach(connection: PostgresConnection, table: str, suffix: str, first: int, end: int) -> None:
    """Attach a partition for the days from `first` up to, but not including, `end`."""
    connection.script(
        f"ALTER TABLE {table} ATTACH PARTITION {table}{suffix} "
        f"FOR VALUES FROM ('{bounds_of(first)[0]}') TO ('{bounds_of(end)[0]}')"
    )
    identify_partition(connection, table, table + suffix)


@contextmanager
def unless_read(connection: PostgresConnection) -> Iterator[None]:
    """Run a block, and roll it back if a reader keeps a table locked for too long.

    A long audit therefore cannot stall writes.
    """
    with suppress(psycopg.errors.LockNotAvailable), connection.driver.transaction():
        # Only a custom plan can hash a large array of values.
        connection.script(
            "SET LOCAL lock_timeout = '200ms'; SET LOCAL plan_cache_mode = force_custom_plan"
        )
        yield


def _is_mostly_kept(connection: PostgresConnection, suffix: str, kept: Mapping[str, Kept]) -> bool:
    """Whether deleting a day's expired rows is much quicker than copying its kept rows."""
    table, (_, _, values) = next(iter(kept.items()))
    query = f"SELECT 1 FROM {table}{suffix} OFFSET ? LIMIT 1"
    return len(values) >= MANY_KEPT and not connection.rows(query, [3 * len(values)])
