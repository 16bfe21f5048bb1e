"""The timers of a shard's transactions."""

from __future__ import annotations

import heapq

# Timers are kept in buckets of this length, so that setting one costs a dictionary write.
BUCKET_MS = 20


class Timers:
    """Tracks when each transaction is next due.

    A timer is never removed before it is due. A transaction may have several timers, and the caller
    of `due` skips any that no longer apply.
    """

    def __init__(self) -> None:
        self._buckets: dict[int, list[str]] = {}
        self._order: list[int] = []

    def arm(self, transaction: str, due_ms: int) -> None:
        """Set a timer, due at the first bucket boundary at or after `due_ms`."""
        number = -(-due_ms // BUCKET_MS)
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = []
            self._buckets[number] = bucket
            heapq.heappush(self._order, number)
        bucket.append(transaction)

    def due(self, now_ms: int) -> list[str]:
        """Remove and return the transactions that are due, the earliest first."""
        found: list[str] = []
        while self._order and self._order[0] * BUCKET_MS <= now_ms:
            found.extend(self._buckets.pop(heapq.heappop(self._order)))
        return found

    @property
    def next_ms(self) -> int | None:
        """When to call `due` next; None if there is no timer."""
        return self._order[0] * BUCKET_MS if self._order else None
