"""Determines whether a shard still owns a partition, and whether the log has lost data.

Ownership is checked when a service or the log refuses the shard's epoch as stale. Data loss is
suspected when a service asks about a transaction that the log does not know.
"""

from __future__ import annotations

from enum import Enum

from raytx.wire.messages import Inquiry

UNKNOWN_MAX = 10_000
# This delay is longer than any message can be delayed. A participant repeats its inquiry at least
# once a minute.
ALARM_AFTER_MS = 120_000


class Ownership(Enum):
    """What the log says about a shard's claim to a partition."""

    CURRENT = "the shard owns the partition under this epoch; no higher one came from the log"
    MOVED = "the partition belongs to another shard: drop it"
    STALE = "a newer epoch or incarnation counts: end this process, its successor takes over"


def ownership_of(
    owner: tuple[int, int, str], *, shard: int, incarnation: str, epoch: int
) -> Ownership:
    """Compare a shard's claim to a partition with the log's (shard, epoch, incarnation).

    The epoch must be compared as well as the incarnation. A request to take the partition may
    arrive late or twice, from this process or from its dead predecessor. Every request that changes
    the owner raises the epoch. The log can therefore name this same incarnation under a higher
    epoch.
    """
    owning_shard, owning_epoch, owning_incarnation = owner
    if not epoch:
        # The shard has no claim. The log may still name its predecessor, because the partition
        # belongs to an added shard that has not started yet.
        return Ownership.MOVED
    # After a database failover the partition has no owner, and this shard's successor must take it.
    if owning_shard != shard and owning_incarnation:
        return Ownership.MOVED
    if owning_incarnation != incarnation or owning_epoch != epoch:
        return Ownership.STALE
    return Ownership.CURRENT


class UnknownTransactions:
    """Detects services' prepared rows whose transactions the log does not know.

    Such a row is a sign that the log has lost data or belongs to another deployment.

    A single inquiry about an unknown transaction proves nothing, because retention may have purged
    the ended transaction between the inquiry and the log's reply. In that case the participant's
    row has been settled too. The participant reads the row before each inquiry, so it will not ask
    again.
    """

    def __init__(self, after_ms: int = ALARM_AFTER_MS) -> None:
        self._after_ms = after_ms
        self._first_ms: dict[tuple[str, str], int] = {}

    def still_unknown(self, inquiry: Inquiry, now_ms: int) -> bool:
        """Return whether the same inquiry was already received at least `after_ms` ago."""
        if inquiry.is_finished:
            # The step holds nothing, and its transaction may simply have expired.
            return False
        key = (inquiry.transaction, inquiry.step)
        first_ms = self._first_ms.get(key)
        if first_ms is not None:
            return now_ms - first_ms >= self._after_ms
        if len(self._first_ms) >= UNKNOWN_MAX:
            del self._first_ms[next(iter(self._first_ms))]
        self._first_ms[key] = now_ms
        return False
