"""Chooses which waiting flow gets the next free lane.

The oldest flow goes first, with these exceptions:

- Work without a caller gets only one in `SHARE` lanes that come free while others are waiting, and
  always leaves as large a share of all lanes to those others.
- A flow whose calls keep being replaced after serialization failures runs *alone*. Waiting for a
  row would not help it, because its snapshot is older than the wait.
- A flow that one more crash would put in quarantine runs alone too, so that the crash is its own.
- Flows that wait for a stuck row are limited by `Crowds`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from operator import attrgetter
from typing import Final

from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.handlers.suspects import CRASHES_MAX
from raytx.orchestrator.wire.messages import A_ROW, SEAL

# After this many lost calls, a flow runs alone among those with the same first operation, and then
# among all. The first rerun keeps nobody out, or rare conflicts would slow a busy service down.
ALONE_IN_KIND = 2
ALONE = 3
# A flow that has had its lane for this long keeps nobody out, because its call may hang.
ALONE_MS_MAX: Final = 5_000

_Heap = list[tuple[tuple[int, str, str], int, SqlEntry]]
# A popular row changes hands faster than this, and its waiters are left alone.
STUCK_MS: Final = 250
# A crowd outlasts the moment in which all of its flows run again after a lock timeout.
FORGET_MS: Final = 1_000
# A crowd keeps one in this many lanes, and all crowds together leave as many to the other flows.
SHARE: Final = 4


class LaneQueue:
    """`running` is a live view of the entries that have lanes."""

    def __init__(
        self, lanes: int, running: Collection[SqlEntry], is_live: Callable[[SqlEntry], bool]
    ) -> None:
        self.crowds = Crowds(lanes)
        self._running = running
        self._is_live = is_live
        self._lanes = self._lanes_max = lanes
        self._first: _Heap = []
        self._last: _Heap = []
        # How many lanes have gone to the first queue since the last queue got one.
        self._passes = 0

    def limit(self, lanes: int) -> None:
        self._lanes_max = min(lanes, self._lanes)

    def add(self, entry: SqlEntry) -> None:
        # A flow that has already cost a call is finishing an order, with or without a caller.
        # One that must run alone has to keep new orders out, which only the first queue can do.
        may_wait = entry.has_no_caller and not (entry.has_called or _level(entry))
        heappush(self._last if may_wait else self._first, (entry.age, entry.ticket, entry))

    def take(self, now_ms: int) -> SqlEntry | None:
        """Remove and return the entry that may begin now, if there is one."""
        if len(self._running) >= self._lanes_max or not (self._first or self._last):
            return None
        rivals = _Rivals(self._recent(now_ms))
        first = self._next(self._first, rivals)
        is_due = self._last and (first is None or self._passes >= SHARE - 1)
        if is_due and not self._full_share() and (last := self._next(self._last, rivals)):
            if first:
                self.add(first)
            self._passes = 0
            return last
        if first and self._last:
            self._passes += 1
        return first

    def to_wound(self, queued: Collection[SqlEntry], now_ms: int) -> set[SqlEntry]:
        """Return the running entries for which an older, queued entry is waiting."""
        found: set[SqlEntry] = set()
        recent = list(self._recent(now_ms))
        for entry in sorted(queued, key=attrgetter("age")):
            ahead = self._ahead_of(entry) or [e for e in recent if _Rivals([e]).exclude(entry)]
            found.update(other for other in ahead or self._running if entry.age < other.age)
            if not ahead:
                break
        return found

    def keeps_others_out(self, entry: SqlEntry, now_ms: int) -> bool:
        return _level(entry) >= ALONE_IN_KIND and entry in self._recent(now_ms)

    def _next(self, heap: _Heap, rivals: _Rivals) -> SqlEntry | None:
        """Remove the oldest entry that may begin. One that waits to be alone becomes a rival."""
        found = None
        passed_over = []
        while heap and found is None:
            queued = heappop(heap)
            _, _, entry = queued
            if not self._is_live(entry):
                continue
            if self._ahead_of(entry):
                passed_over.append(queued)
            elif rivals.exclude(entry):
                passed_over.append(queued)
                if _level(entry) >= ALONE_IN_KIND:
                    rivals.add(entry)
            else:
                found = entry
        for queued in passed_over:
            heappush(heap, queued)
        return found

    def _ahead_of(self, entry: SqlEntry) -> list[SqlEntry]:
        """Return the running entries that have used up a share to which this entry is limited."""
        crowd = self.crowds.ahead_of(entry, self._running)
        if _is_on_trial(entry):
            crowd = crowd or list(filter(_is_on_trial, self._running))
        return crowd or (self._full_share() if entry.has_no_caller else [])

    def _full_share(self) -> list[SqlEntry]:
        """Return the running entries without a caller, if they have all the lanes that they may."""
        found = [entry for entry in self._running if entry.has_no_caller]
        return found if len(found) >= self._lanes_max - max(self._lanes_max // SHARE, 1) else []

    def _recent(self, now_ms: int) -> Iterator[SqlEntry]:
        return (entry for entry in self._running if now_ms - entry.lane_ms < ALONE_MS_MAX)


def _is_on_trial(entry: SqlEntry) -> bool:
    return entry.crashes >= CRASHES_MAX - 1


def _level(entry: SqlEntry) -> int:
    return ALONE if _is_on_trial(entry) else entry.lost_calls


class _Rivals:
    """The highest `_level` among some entries, for each first operation."""

    def __init__(self, entries: Iterable[SqlEntry]) -> None:
        self._levels: dict[str, int] = {}
        for entry in entries:
            self.add(entry)

    def add(self, entry: SqlEntry) -> None:
        self._levels[entry.kind] = max(self._levels.get(entry.kind, 0), _level(entry))

    def exclude(self, entry: SqlEntry) -> bool:
        return any(
            max(level, _level(entry)) >= (ALONE_IN_KIND if kind == entry.kind else ALONE)
            for kind, level in self._levels.items()
        )


@dataclass(slots=True)
class _Crowd:
    """The flows that have waited for one holder, and when the first and the last was seen."""

    first_ms: int
    last_ms: int = 0
    transactions: set[str] = field(default_factory=set)


class Crowds:
    """Keeps the flows that wait for stuck rows from taking all of a service's lanes."""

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
