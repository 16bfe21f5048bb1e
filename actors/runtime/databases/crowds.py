"""Keeps the flows that wait for one holder's rows from taking all of a service's lanes."""

from collections.abc import Collection
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from raytx.actors.runtime.databases.entries import SqlEntry
from raytx.orchestrator.wire.messages import A_ROW, SEAL

# A popular row changes hands faster than this, and its waiters are left alone.
STUCK_MS: Final = 250
# A crowd outlasts the moment in which all of its flows run again after a lock timeout.
FORGET_MS: Final = 1_000
# A crowd keeps one in this many lanes.
SHARE: Final = 4


@dataclass(slots=True)
class _Crowd:
    """When flows were first and last seen waiting for a holder, and which ones are limited."""

    first_ms: int
    last_ms: int = 0
    transactions: set[str] = field(default_factory=set)


class Crowds:
    def __init__(self, lanes: int) -> None:
        self._lanes_max = max(lanes // SHARE, 1)
        self._by_holder: dict[str, _Crowd] = {}

    def surplus(self, entries: Collection[SqlEntry], now_ms: int) -> list[SqlEntry]:
        """Note who is waiting, and return the entries that must give their lanes to others."""
        waiters: dict[str, list[SqlEntry]] = {}
        for entry in entries:
            work = entry.next_work
            if entry.lock and entry.lock.key == A_ROW and work and work.command.operation != SEAL:
                waiters.setdefault(entry.lock.holder, []).append(entry)
        for holder in waiters:
            self._by_holder.setdefault(holder, _Crowd(now_ms)).last_ms = now_ms
        is_needed, surplus = any(entry.lane is None for entry in entries), []
        for holder, crowd in list(self._by_holder.items()):
            if now_ms - crowd.last_ms >= FORGET_MS:
                del self._by_holder[holder]
            elif is_needed and now_ms - crowd.first_ms >= STUCK_MS:
                waiting = sorted(waiters.get(holder, ()), key=attrgetter("age"))
                crowd.transactions.update(entry.transaction for entry in waiting)
                surplus += waiting[self._lanes_max :]
        return surplus

    def must_wait(self, entry: SqlEntry, running: Collection[SqlEntry]) -> bool:
        """Whether an entry belongs to a crowd that already has its share of the lanes."""
        return any(
            sum(other.transaction in crowd.transactions for other in running) >= self._lanes_max
            for crowd in self._by_holder.values()
            if entry.transaction in crowd.transactions
        )
