"""Counts the sleeping flows by saga and version, without a query that reads them all.

The log stores the counts as a meta value, in the same write transaction as the sleepers. Older data
and a fresh copy lack this value, so their sleepers are counted by a query until an owner has stored
the value.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from raytx.orchestrator.storage.log_rows import count_sleepers
from raytx.orchestrator.storage.tables import LogChanges, LogTables, StoreSnapshot
from raytx.orchestrator.wire.records import StoredTransaction

Counts = dict[tuple[str, int], int]
_NAME: Final = "sleepers"


def sleeper_counts(log: StoreSnapshot) -> Counts:
    return _stored_or(log.meta.get(_NAME), lambda: count_sleepers(log))


class SleeperCounts:
    """The sleeper counts that the log's owner maintains.

    Attributes:
        counts: the counts, which are safe to read from any thread. A version keeps an entry of 0
            after all its flows have woken.
    """

    def __init__(self, tables: LogTables) -> None:
        stored = tables.meta(_NAME)
        self.counts = _stored_or(stored, tables.count_sleepers)
        self._is_saved = stored is not None or not self.counts

    def update(self, changes: LogChanges, before: Mapping[str, StoredTransaction]) -> None:
        """Update the counts for the flows that a batch puts to sleep or wakes.

        `before` has the stored state of those flows from before the batch.
        """
        if not changes.slept and not changes.woken:
            return
        counts = Counter(self.counts)
        counts.update((saga, version) for _, _, saga, version, *_ in changes.slept)
        for (txn,) in changes.woken:
            # A flow without a stored wake time fell asleep in this batch, and was never counted.
            if (one := before.get(txn)) and one.flow and one.flow.wake_ms is not None:
                counts[one.begun.saga, one.begun.version] -= 1
        self.counts, self._is_saved = dict(counts), False

    def save(self, changes: LogChanges) -> None:
        if not self._is_saved:
            rows = [(*version, count) for version, count in sorted(self.counts.items()) if count]
            changes.meta.append((_NAME, msgspec.msgpack.encode(rows)))
            self._is_saved = True


def _stored_or(stored: bytes | None, count: Callable[[], Counts]) -> Counts:
    """Return the stored counts, or recount the sleepers if the value is missing or damaged."""
    try:
        rows = msgspec.msgpack.decode(stored or b"", type=list[tuple[str, int, int]])
    except (msgspec.DecodeError, TypeError):
        return count()
    return {(saga, version): number for saga, version, number in rows}
