"""A partition for each day, so that old transactions go by `DROP TABLE` and leave no dead rows.

A row belongs to the day (UTC) of its transaction's id. A day is created by the first turn that
needs it, which no reader holds up. An expired day is dropped; if a few of its rows have to stay,
such as those of a parked transaction, it is emptied and gets those back.
"""

# ruff: noqa: S608 - statements are made of constants and the names of tables

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import psycopg

from raytx.orchestrator.core.ids import oldest_id
from raytx.orchestrator.storage.log_rows import BUCKET_DIGITS
from raytx.orchestrator.storage.postgres.connection import Connection, array
from raytx.orchestrator.storage.postgres.schema import LATE_MS, StoreEntry

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

DAY_MS: Final = 86_400_000
# A day has a whole number of the time index's buckets
_BUCKETS_A_DAY: Final = DAY_MS // 256


class Kept(NamedTuple):
    """The rows of a table that outlive their day: those with one of these values in a column."""

    column: str
    kind: str
    values: Sequence[str | bytes | int]


def days_of(transactions: Iterable[str]) -> set[int]:
    """The days of these ids, counted from 1970."""
    buckets = {txn[:BUCKET_DIGITS] for txn in transactions}
    return {int(bucket, 16) // _BUCKETS_A_DAY for bucket in buckets}


def expired(days: Iterable[int], watermark_ms: int) -> list[int]:
    """The days of which only late transactions can have ended after the watermark."""
    return sorted(day for day in days if (day + 1) * DAY_MS + LATE_MS <= watermark_ms)


def bounds_of(day: int) -> tuple[str, str]:
    """The ids of a day are at least the first text, and below the second."""
    return oldest_id(day * DAY_MS)[:BUCKET_DIGITS], oldest_id((day + 1) * DAY_MS)[:BUCKET_DIGITS]


def partition_of(table: str, day: int) -> str:
    """The name of a table's partition."""
    return f"{table}_{time.strftime('%Y%m%d', time.gmtime(day * DAY_MS // 1_000))}"


def create_day(connection: Connection, store: StoreEntry, day: int) -> None:
    """Create a day's partitions, in the caller's transaction."""
    first, end = bounds_of(day)
    for table in store.by_day:
        # In two steps: `CREATE TABLE ... PARTITION OF` would wait for every reader
        connection.script(
            f"CREATE TABLE {partition_of(table, day)} (LIKE {table}); ALTER TABLE {table} "
            f"ATTACH PARTITION {partition_of(table, day)} FOR VALUES FROM ('{first}') TO ('{end}')"
        )
    connection.rows("INSERT INTO days VALUES (?, ?)", [store.number, day])


def drop_day(connection: Connection, store: StoreEntry, day: int, kept: Mapping[str, Kept]) -> None:
    """Drop a day's partitions but for some rows of each table, in the caller's transaction."""
    connection.script(f"LOCK TABLE {', '.join(store.by_day)}")
    if not any(one.values for one in kept.values()):
        connection.script(f"DROP TABLE {', '.join(partition_of(table, day) for table in kept)}")
        connection.rows("DELETE FROM days WHERE store = ? AND day = ?", [store.number, day])
        return
    for table, (column, kind, values) in kept.items():
        partition = partition_of(table, day)
        connection.script(f"CREATE TABLE {table}_kept (LIKE {table})")
        connection.rows(
            f"INSERT INTO {table}_kept SELECT * FROM {partition} WHERE {column} = ANY(?::{kind}[])",
            [array(kind, values)],
        )
        connection.script(
            f"TRUNCATE {partition}; INSERT INTO {partition} TABLE {table}_kept; "
            f"DROP TABLE {table}_kept"
        )


def has_others(connection: Connection, partition: str, kept: Sequence[str]) -> bool:
    """Whether a partition has a row of another transaction than these."""
    query = f"SELECT txn FROM {partition} WHERE txn <> ALL(?::text[]) ORDER BY txn LIMIT 1"
    return bool(connection.rows(query, [array("text", kept)]))


@contextmanager
def unless_read(connection: Connection) -> Iterator[None]:
    """Undo the block where a reader holds a table for long: turns must not wait for an audit."""
    with suppress(psycopg.errors.LockNotAvailable), connection.driver.transaction():
        connection.script("SET LOCAL lock_timeout = '200ms'")
        yield
