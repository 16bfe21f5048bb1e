"""Purges a store in small steps, and keeps the number of its partitions independent of its age.

Each step is one write transaction, for which the store's other writes wait. It has three parts:

1. A few expired days are examined, and their expired rows are dropped; see `days.py`. The log first
   saves a day's keys, one page in each step.
2. A few neighbouring partitions that have outlived their days are merged; see `spans.py`.
3. One page of a span is *swept*: its expired rows are deleted.

A partition is examined less often the more rows it has, so that old rows cost next to nothing. All
state is in memory. A new owner examines every partition once.
"""

# ruff: noqa: S608 - statements are made of constants and the names of tables

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from raytx.storage.postgres.connection import PostgresConnection, array
from raytx.storage.postgres.days import DAY_MS, is_expired, none_of, unless_read
from raytx.storage.postgres.schema import StoreEntry
from raytx.storage.postgres.spans import Layout, Partition, drop_span, merge, read_layout

DAYS_PER_STEP: Final = 8
# Rows are counted in the table that has one row for each transaction, or for each step.
PAGE_ROWS = 1_000
# A merge copies at most this many rows, and reads the whole span once. Larger partitions stay by
# themselves until they have shrunk.
COPIED_ROWS_MAX = 25_000
SPAN_ROWS_MAX = 250_000
PAUSE_MS_PER_ROW: Final = 1_000
PAUSE_MS_MAX: Final = DAY_MS // 4


class Page(NamedTuple):
    """The transactions of a span whose ids are above `after`, up to and including `last`."""

    span: Partition
    after: str
    last: str


class Purgeable(Protocol):
    """The parts of a purge that differ between the log and a service."""

    def prepare(
        self, connection: PostgresConnection, day: Partition, watermark_ms: int, /
    ) -> int | None:
        """Save some of what must be remembered of an expired day; return None if more is left.

        The result is the watermark up to which the day's rows may be dropped.
        """

    def kept_in(
        self, connection: PostgresConnection, day: Partition, watermark_ms: int, /
    ) -> list[str]:
        """Return the transaction of each row that must outlive an expired day."""

    def drop_others(
        self, connection: PostgresConnection, day: Partition, kept: Sequence[str], /
    ) -> None:
        """Drop the rows of a day's other transactions."""

    def sweep(self, connection: PostgresConnection, page: Page, watermark_ms: int, /) -> bool:
        """Delete a page's expired transactions, and return whether it had any."""


class Expiry:
    """Purges one store. `table` is the partitioned table whose rows are counted."""

    def __init__(self, store: StoreEntry, table: str, tables: Purgeable) -> None:
        self._store = store
        self._table = table
        self._tables = tables
        # By first day, the watermarks at which a partition is examined again, and was rewritten.
        self._next_ms: dict[int, int] = {}
        self._rewritten_ms: dict[int, int] = {}
        self._sizes: dict[Partition, int] = {}
        # The last id that the current sweep of each span has passed.
        self._swept_to: dict[Partition, str] = {}

    def is_due(self, layout: Layout, watermark_ms: int) -> bool:
        return bool(self._due(layout.partitions, watermark_ms))

    def step(self, connection: PostgresConnection, layout: Layout, watermark_ms: int) -> bool:
        """Do some work in the caller's transaction, and return whether there may be more."""
        if not self.is_due(layout, watermark_ms):
            return False
        self._forget_others(layout)
        results = []
        for part in (partial(self._examine_days, layout=layout), self._merge, self._sweep):
            result = None
            with unless_read(connection):
                result = part(connection, watermark_ms)
            if result is None:
                # Every further attempt would hold up the store's writes until it times out too.
                return False
            results.append(result)
        return any(results)

    def _due(self, partitions: Sequence[Partition], watermark_ms: int) -> list[Partition]:
        return [
            partition
            for partition in partitions
            if is_expired(partition.end - 1, watermark_ms)
            and self._next_ms.get(partition.first, 0) <= watermark_ms
        ]

    def _examine_days(
        self, connection: PostgresConnection, watermark_ms: int, layout: Layout
    ) -> bool:
        """Stop early after a rewrite, or after reading many rows."""
        due = self._due(layout.days, watermark_ms)
        has_dropped = False
        for day in due[:DAYS_PER_STEP]:
            prepared_ms = self._tables.prepare(connection, day, watermark_ms)
            if prepared_ms is None:
                # The day stays due, and is not merged in the meantime.
                self._next_ms.pop(day.first, None)
                return True
            kept = self._tables.kept_in(connection, day, prepared_ms)
            is_dropped = self._is_worth_dropping(connection, day, kept, watermark_ms)
            if is_dropped:
                self._tables.drop_others(connection, day, kept)
                self._sizes.pop(day, None)
                has_dropped = True
            if is_dropped and kept:
                self._rewritten_ms[day.first] = watermark_ms
            self._pause(day, len(kept), watermark_ms)
            if kept and (is_dropped or len(kept) >= PAGE_ROWS):
                return True
        return has_dropped or len(due) > DAYS_PER_STEP

    def _is_worth_dropping(
        self, connection: PostgresConnection, day: Partition, kept: Sequence[str], watermark_ms: int
    ) -> bool:
        """A rewrite copies the kept rows, so it happens once a day, or if half can be dropped."""
        if not kept:
            return True
        is_recent = watermark_ms < self._rewritten_ms.get(day.first, 0) + DAY_MS
        query = (
            f"SELECT txn FROM {self._table}{day.suffix} WHERE {none_of('txn', 'text')} "
            "ORDER BY txn OFFSET ? LIMIT 1"
        )
        offset = len(kept) - 1 if is_recent else 0
        return bool(connection.rows(query, [array("text", kept), offset]))

    def _merge(self, connection: PostgresConnection, watermark_ms: int) -> bool:
        neighbours = self._mergeable(connection, watermark_ms)
        if not neighbours[1:]:
            return False
        largest = max(neighbours, key=self._sizes.__getitem__)
        next_ms = min(self._next_ms.get(partition.first, 0) for partition in neighbours)
        span = merge(connection, self._store, neighbours, largest)
        self._sizes[span] = sum(self._sizes[partition] for partition in neighbours)
        self._next_ms[span.first] = next_ms
        return True

    def _mergeable(self, connection: PostgresConnection, watermark_ms: int) -> list[Partition]:
        """Return the oldest neighbours that fit into one step.

        A day waits until it has been examined, and until its short waits have had a day to end.
        """
        found: list[Partition] = []
        for partition in read_layout(connection, self._store).partitions:
            is_examined = partition.is_span or partition.first in self._next_ms
            if not (is_examined and is_expired(partition.end, watermark_ms)):
                break
            if self._fit_together(connection, [*found, partition]):
                found.append(partition)
            elif found[1:]:
                break
            else:
                found = [partition]
        return found

    def _fit_together(self, connection: PostgresConnection, partitions: list[Partition]) -> bool:
        sizes = [self._size_of(connection, partition) for partition in partitions]
        if len(sizes) > DAYS_PER_STEP + 1 or sum(sizes) > SPAN_ROWS_MAX:
            return False
        return sum(sizes) - max(sizes) <= COPIED_ROWS_MAX

    def _sweep(self, connection: PostgresConnection, watermark_ms: int) -> bool:
        due = self._due(read_layout(connection, self._store).spans, watermark_ms)
        if not due:
            return False
        span = due[0]
        after = self._swept_to.pop(span, "")
        ids = f"SELECT txn FROM {self._table}{span.suffix} WHERE txn > ? ORDER BY txn LIMIT ?"
        last, count = connection.rows(
            f"SELECT max(txn), count(*) FROM ({ids}) page", [after, PAGE_ROWS]
        )[0]
        has_deleted = count > 0 and self._tables.sweep(
            connection, Page(span, after, last), watermark_ms
        )
        if count == PAGE_ROWS:
            self._swept_to[span] = last
            return True
        self._sizes.pop(span, None)
        size = self._size_of(connection, span)
        if size == 0:
            drop_span(connection, self._store, span)
        self._pause(span, size, watermark_ms)
        return has_deleted or len(due) > 1

    def _size_of(self, connection: PostgresConnection, partition: Partition) -> int:
        if partition not in self._sizes:
            rows = f"SELECT FROM {self._table}{partition.suffix} LIMIT {SPAN_ROWS_MAX + 1}"
            self._sizes[partition] = connection.value(f"SELECT count(*) FROM ({rows}) counted")
        return self._sizes[partition]

    def _pause(self, partition: Partition, rows: int, watermark_ms: int) -> None:
        pause_ms = min(rows * PAUSE_MS_PER_ROW, PAUSE_MS_MAX)
        self._next_ms[partition.first] = watermark_ms + pause_ms

    def _forget_others(self, layout: Layout) -> None:
        """Forget the partitions that are gone. Their days may be created again."""
        present = set(layout.partitions)
        firsts = {partition.first for partition in present}
        for by_day in (self._next_ms, self._rewritten_ms):
            for first in by_day.keys() - firsts:
                del by_day[first]
        for by_partition in (self._sizes, self._swept_to):
            for partition in by_partition.keys() - present:
                del by_partition[partition]
