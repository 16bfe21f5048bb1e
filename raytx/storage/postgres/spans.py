"""Spans: partitions that hold the surviving rows of many expired days.

A flow that sleeps for a year keeps its rows for that long. Without spans, one such flow a day would
keep hundreds of daily partitions alive, and every lookup would pay for each of them. `expiry.py`
decides when days are merged.

A span is not listed in the table `days`. Its tables' names say which days it covers.
"""

# ruff: noqa: S608 - statements are made of constants and the names of tables

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.postgres.days import attach, create_partitions, day_suffix
from raytx.storage.postgres.schema import StoreEntry
from raytx.storage.tables import Rows, SqlQuery

_SPAN_SUFFIX: Final = re.compile(r"_d(\d+)_(\d+)$")
_SPAN_NAMES: Final = (
    "SELECT relname::text FROM pg_inherits JOIN pg_class ON oid = inhrelid "
    "WHERE inhparent = to_regclass(?) AND relname ~ ?"
)


class Partition(NamedTuple):
    """The days from `first` up to, but not including, `end`. `suffix` ends its tables' names."""

    first: int
    end: int
    suffix: str
    is_span: bool


class Layout(NamedTuple):
    """A store's partitions, oldest first."""

    partitions: Sequence[Partition]

    @property
    def days(self) -> list[Partition]:
        return [partition for partition in self.partitions if not partition.is_span]

    @property
    def spans(self) -> list[Partition]:
        return [partition for partition in self.partitions if partition.is_span]

    def covers(self, day: int) -> bool:
        # New rows nearly always belong to the newest partition.
        return any(one.first <= day < one.end for one in reversed(self.partitions))


def span_of(first: int, end: int) -> Partition:
    return Partition(first, end, f"_d{first}_{end}", is_span=True)


def layout_queries(store: StoreEntry) -> list[SqlQuery]:
    return [
        SqlQuery("SELECT day, rewrites FROM days WHERE store = ?", [store.number]),
        SqlQuery(_SPAN_NAMES, [store.by_day[0], _SPAN_SUFFIX.pattern]),
    ]


def layout_in(days: Rows, span_names: Rows) -> Layout:
    """Build a layout from the results of `layout_queries`."""
    partitions = [
        Partition(day, day + 1, day_suffix(day, rewrites), is_span=False) for day, rewrites in days
    ]
    for (name,) in span_names:
        first, end = _SPAN_SUFFIX.findall(name)[0]
        partitions.append(span_of(int(first), int(end)))
    return Layout(sorted(partitions))


def read_layout(connection: PostgresConnection, store: StoreEntry) -> Layout:
    return layout_in(*connection.together(*layout_queries(store)))


def create_span(connection: PostgresConnection, store: StoreEntry, span: Partition) -> None:
    """Create an empty span, in the caller's transaction."""
    create_partitions(connection, store.by_day, span.suffix, span.first, span.end)


def merge(
    connection: PostgresConnection,
    store: StoreEntry,
    neighbours: Sequence[Partition],
    largest: Partition,
) -> Partition:
    """Make one span of neighbouring partitions, in the caller's transaction.

    The rows of the largest one stay where they are. Its tables get new names, so that a pg_dump
    that has just started fails instead of missing rows.
    """
    span = span_of(neighbours[0].first, neighbours[-1].end)
    others = [partition for partition in neighbours if partition != largest]
    connection.script(f"LOCK TABLE {', '.join(store.by_day)}")
    for table in store.by_day:
        merged = table + span.suffix
        connection.script(f"ALTER TABLE {table} DETACH PARTITION {table}{largest.suffix}")
        connection.script(f"ALTER TABLE {table}{largest.suffix} RENAME TO {merged}")
        for other in others:
            connection.script(f"INSERT INTO {merged} SELECT * FROM {table}{other.suffix}")
            connection.script(f"DROP TABLE {table}{other.suffix}")
        attach(connection, table, span.suffix, span.first, span.end)
    connection.rows(
        "DELETE FROM days WHERE store = ? AND day >= ? AND day < ?",
        [store.number, span.first, span.end],
    )
    return span


def drop_span(connection: PostgresConnection, store: StoreEntry, span: Partition) -> None:
    """Drop an empty span, in the caller's transaction."""
    connection.script(f"LOCK TABLE {', '.join(store.by_day)}")
    connection.script(f"DROP TABLE {', '.join(table + span.suffix for table in store.by_day)}")
