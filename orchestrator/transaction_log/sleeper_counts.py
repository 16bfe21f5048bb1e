"""Counts the sleepers by flow and version, without a query that reads them all.

The log stores the counts as a meta value, in the same write transaction as the sleepers. Older data
and a fresh copy lack this value, so their sleepers are counted by a query until an owner has stored
the value.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from raytx.storage.log_rows import count_queues, split_queue
from raytx.storage.tables import LogChanges, LogTables, StoreSnapshot
from raytx.wire.records import StoredTransaction

Counts = dict[tuple[str, int], int]
_NAME: Final = "sleepers"


def queue_counts(log: StoreSnapshot) -> Counts:
    """Count all sleepers by the `saga` and `version` of their rows; see `queue_of`."""
    return _stored_or(log.meta.get(_NAME), lambda: count_queues(log))


def sleeper_counts(log: StoreSnapshot) -> Counts:
    return without_deferred(queue_counts(log))


def without_deferred(counts: Counts) -> Counts:
    return {key: count for key, count in counts.items() if not split_queue(key[0])[1]}


def deferred_by_outlet(counts: Counts) -> dict[str, int]:
    found: Counter[str] = Counter()
    for (queue, _), count in sorted(counts.items()):
        if outlet := split_queue(queue)[1]:
            found[outlet] += count
    return dict(found)


class SleeperCounts:
    """The sleeper counts that the log's owner maintains.

    Attributes:
        counts: the counts, which are safe to read from any thread. A version keeps an entry of 0
            after all its flows have woken.
    """

    def __init__(self, tables: LogTables) -> None:
        self._tables = tables
        stored = tables.meta(_NAME)
        self.counts = _stored_or(stored, tables.count_sleepers)
        self._is_saved = stored is not None or not self.counts
        # No sleeper of a queue and version has a lower id than this. A search that starts here
        # skips the dead rows that PostgreSQL keeps for an old snapshot.
        self._lowest: dict[tuple[str, int], str] = {}

    def update(
        self,
        changes: LogChanges,
        before: Mapping[str, StoredTransaction],
        queues: Mapping[str, str],
    ) -> None:
        """Update the counts for the flows that a group puts to sleep or wakes.

        `before` has the stored state of those flows from before the group, and `queues` has the
        queue of each of them that was deferred then.
        """
        if not changes.slept and not changes.woken:
            return
        counts = Counter(self.counts)
        counts.update((flow, version) for _, _, flow, version, *_ in changes.slept)
        for (txn,) in changes.woken:
            # A flow without a stored wake time fell asleep in this group, and was never counted.
            if txn in queues:
                counts[queues[txn], before[txn].begun.version] -= 1
            elif (one := before.get(txn)) and one.flow and one.flow.wake_ms is not None:
                counts[one.begun.flow, one.begun.version] -= 1
        self.counts = dict(counts)
        self._is_saved = False

    def oldest_deferred(self, changes: LogChanges) -> str | None:
        """Return the lowest id that is deferred in the tables or by these unwritten changes."""
        queues = (key for key, count in self.counts.items() if count and split_queue(key[0])[1])
        stored = filter(None, map(self._oldest_stored, queues))
        new = (txn for txn, _, queue, *_ in changes.slept if split_queue(queue)[1])
        return min((*stored, *new), default=None)

    def save(self, changes: LogChanges) -> None:
        """Add the counts to a write. Call this after `oldest_deferred`."""
        for txn, _, queue, version, *_ in changes.slept:
            if txn < self._lowest.get((queue, version), ""):
                self._lowest[queue, version] = txn
        if not self._is_saved:
            rows = [(*version, count) for version, count in sorted(self.counts.items()) if count]
            changes.meta.append((_NAME, msgspec.msgpack.encode(rows)))
            self._is_saved = True

    def _oldest_stored(self, key: tuple[str, int]) -> str | None:
        found = self._tables.oldest_sleeper(*key, self._lowest.get(key, ""))
        if found is not None:
            self._lowest[key] = found
        return found


def _stored_or(stored: bytes | None, count: Callable[[], Counts]) -> Counts:
    """Return the stored counts, or recount the sleepers if the value is missing or damaged."""
    try:
        rows = msgspec.msgpack.decode(stored or b"", type=list[tuple[str, int, int]])
    except msgspec.DecodeError, TypeError:
        return count()
    return {(flow, version): number for flow, version, number in rows}
