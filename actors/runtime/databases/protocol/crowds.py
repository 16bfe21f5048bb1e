"""Keeps the flows that wait for stuck rows from taking all of a service's lanes."""

from collections.abc import Collection
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.orchestrator.wire.messages import A_ROW, SEAL

# A popular row changes hands faster than this, and its waiters are left alone.
STUCK_MS: Final = 250
# A crowd outlasts the moment in which all of its flows run again after a lock timeout.
FORGET_MS: Final = 1_000
# A crowd keeps one in this many lanes, and all crowds together leave as many to the other flows.
SHARE: Final = 4


@dataclass(slots=True)
class _Crowd:
    """The flows that have waited for one holder, and when the first and the last was seen."""

    first_ms: int
    last_ms: int = 0
    transactions: set[str] = field(default_factory=set)


class Crowds:
    def __init__(self, lanes: int) -> None:
        self._lanes_max = max(lanes // SHARE, 1)
        self._together_max = max(lanes - self._lanes_max, 1)
        self._by_holder: dict[str, _Crowd] = {}
        # The transactions of each crowd that is limited to its share of the lanes.
        self._limited: dict[str, set[str]] = {}

    def note(self, entry: SqlEntry, now_ms: int) -> None:
        if holder := _holder_of(entry):
            crowd = self._by_holder.setdefault(holder, _Crowd(now_ms))
            crowd.last_ms = now_ms
            crowd.transactions.add(entry.transaction)

    def surplus(self, entries: Collection[SqlEntry], now_ms: int) -> list[SqlEntry]:
        """Return the entries that must give their lanes to others."""
        for holder, crowd in list(self._by_holder.items()):
            if now_ms - crowd.last_ms >= FORGET_MS:
                del self._by_holder[holder]
        waiters = sorted(filter(_holder_of, entries), key=attrgetter("age"))
        for entry in waiters:
            self.note(entry, now_ms)
        self._limited = {
            holder: crowd.transactions
            for holder, crowd in self._by_holder.items()
            if crowd.last_ms - crowd.first_ms >= STUCK_MS
        }
        if not any(entry.is_queued for entry in entries):
            return []
        groups = ([e for e in waiters if _holder_of(e) == holder] for holder in self._limited)
        surplus = [entry for group in groups for entry in group[self._lanes_max :]]
        others = [e for e in waiters if _holder_of(e) in self._limited and e not in surplus]
        return surplus + others[self._together_max :]

    def ahead_of(self, entry: SqlEntry, running: Collection[SqlEntry]) -> list[SqlEntry]:
        """Return the running entries that have used up the share of an entry's crowd, or of all."""
        for transactions in self._limited.values():
            if entry.transaction in transactions:
                ahead = [other for other in running if other.transaction in transactions]
                if len(ahead) >= self._lanes_max:
                    return ahead
        ahead = list(filter(self._is_limited, running)) if self._is_limited(entry) else []
        return ahead if len(ahead) >= self._together_max else []

    def _is_limited(self, entry: SqlEntry) -> bool:
        return any(entry.transaction in transactions for transactions in self._limited.values())


def _holder_of(entry: SqlEntry) -> str:
    """Name the holder of the row for which a step is waiting. A seal is never interrupted."""
    lock = entry.lock
    work = entry.next_work
    return (
        lock.holder
        if lock and lock.key == A_ROW and work and work.command.operation != SEAL
        else ""
    )
