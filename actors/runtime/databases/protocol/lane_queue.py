"""Chooses which waiting flow gets the next free lane.

The oldest flow goes first, with these exceptions:

- Work without a caller gets only one in `SHARE` lanes that come free while others are waiting, and
  always leaves as large a share of all lanes to those others.
- A flow that has lost a serialization conflict first waits for its permit; see `RerunLines`.
- If it keeps losing, has lost much work, or its calls keep being replaced, it runs *alone*.
  The flows that one such loser has kept out go before the next.
- A flow that one more crash would put in quarantine runs alone too, so that the crash is its own.
- Flows that wait for a stuck or popular row are limited by `Crowds`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import Final

from raytx.actors.runtime.databases.protocol.crowds import SHARE, Crowds
from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import ANOTHER_PROGRAM
from raytx.actors.runtime.databases.protocol.rerun_lines import RerunLines
from raytx.actors.runtime.handlers.suspects import CRASHES_MAX
from raytx.shared_policy import services as rules
from raytx.wire.messages import A_ROW

# After this many lost calls, a flow runs alone among those with the same first operation, and then
# among all. The first rerun keeps nobody out, or rare conflicts would slow a busy service down.
ALONE_IN_KIND = 2
ALONE = 3
# A flow that has had its lane for this long keeps nobody out, because its call may hang. Only the
# rerun of a long step goes on doing so, for as long as it works in this database.
ALONE_MS_MAX: Final = 5_000

_Heap = list[tuple[tuple[int, str, str], int, SqlEntry]]


class LaneQueue:
    """`running` is a live view of the entries that have lanes."""

    def __init__(
        self, lanes: int, running: Collection[SqlEntry], is_live: Callable[[SqlEntry], bool]
    ) -> None:
        self.crowds = Crowds(lanes)
        self.lines = RerunLines(running, is_live)
        self._running = running
        self._is_live = is_live
        self._lanes = lanes
        self._lanes_max = lanes
        self._first: _Heap = []
        self._last: _Heap = []
        # How many lanes have gone to the first queue since the last queue got one.
        self._passes = 0
        # The highest ticket so far, and the highest while a loser was last keeping all others out.
        self._latest_ticket = 0
        self._kept_out_ticket = 0

    def limit(self, lanes: int) -> None:
        self._lanes_max = min(lanes, self._lanes)
        self.crowds.lanes = self._lanes_max

    def add(self, entry: SqlEntry, now_ms: int) -> None:
        self._latest_ticket = max(self._latest_ticket, entry.ticket)
        if not self.lines.admit(entry, now_ms):
            self._push(entry)

    def promote(self, transaction: str) -> None:
        """Move a transaction's entries to the first queue, because a caller now waits for it."""
        self.lines.promote(transaction)
        promoted = [entry for *_, entry in self._last if entry.transaction == transaction]
        if not promoted:
            return
        self._last = [queued for queued in self._last if queued[-1] not in promoted]
        heapify(self._last)
        for entry in promoted:
            entry.has_no_caller = False
            self._push(entry)

    def _push(self, entry: SqlEntry) -> None:
        # A flow that has already cost a call is finishing an order, with or without a caller.
        # One that must run alone has to keep new orders out, which only the first queue can do.
        may_wait = entry.has_no_caller and not (
            entry.has_called or entry.lost.runs or _level(entry)
        )
        heappush(self._last if may_wait else self._first, (entry.age, entry.ticket, entry))

    def take(self, now_ms: int) -> SqlEntry | None:
        """Remove and return the entry that may begin now, if there is one."""
        for entry in self.lines.due(now_ms):
            self._push(entry)
        if len(self._running) >= self._lanes_max or not (self._first or self._last):
            return None
        recent = list(self._recent(now_ms))
        if any(rules.keeps_all_out(entry.lost) for entry in recent):
            self._kept_out_ticket = self._latest_ticket
        rivals = _Rivals(recent)
        first = self._next(self._first, rivals)
        is_due = self._last and (first is None or self._passes >= SHARE - 1)
        last = self._next(self._last, rivals) if is_due and not self._full_share() else None
        if last:
            if first:
                self._push(first)
            self._passes = 0
            return last
        if first and self._last:
            self._passes += 1
        return first

    def to_wound(self, queued: Collection[SqlEntry], now_ms: int) -> set[SqlEntry]:
        """Return the running entries that may be in a deadlock with an older, queued entry."""
        found: set[SqlEntry] = set()
        # Nobody can be waiting for a flow that holds nothing.
        suspects = (entry for entry in queued if not entry.holds_nothing)
        for entry in sorted(suspects, key=attrgetter("age")):
            ahead = self._keeping_out(entry, now_ms)
            blockers = (_blocker_behind(one, self._running) for one in ahead or self._running)
            found.update(other for other in blockers if other and entry.age < other.age)
            if not ahead:
                break
        return found

    def holders_for(self, entry: SqlEntry, now_ms: int) -> Collection[SqlEntry]:
        """Return the running entries of which one must end before a queued entry can begin."""
        return self._keeping_out(entry, now_ms) or self._running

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
            if self._ahead_of(entry) or self._lets_others_first(entry, rivals):
                passed_over.append(queued)
            elif rivals.exclude(entry) and not self._has_other_lane(entry):
                passed_over.append(queued)
                if _level(entry) >= ALONE_IN_KIND:
                    rivals.add(entry)
            else:
                found = entry
        for queued in passed_over:
            heappush(heap, queued)
        return found

    def _lets_others_first(self, entry: SqlEntry, rivals: _Rivals) -> bool:
        """Long steps that ran alone back to back would make all newer orders time out."""
        if not rules.keeps_all_out(entry.lost):
            return False
        kept_out = (one for *_, one in self._first if one.ticket <= self._kept_out_ticket)
        others = (one for one in kept_out if self._is_live(one) and _level(one) < ALONE)
        return any(not (rivals.exclude(one) or self._ahead_of(one)) for one in others)

    def _has_other_lane(self, entry: SqlEntry) -> bool:
        """A direct step of a running flow is never kept out, since others await that flow's end."""
        own = (one for one in self._running if one.transaction == entry.transaction)
        return any(map(self._is_live, own))

    def _keeping_out(self, entry: SqlEntry, now_ms: int) -> list[SqlEntry]:
        """Return the running entries because of which an entry could not use a free lane."""
        if ahead := self.lines.ahead_of(entry, now_ms) or self._ahead_of(entry):
            return ahead
        level = _level(entry)
        rivals = (one for one in self._recent(now_ms) if level or _level(one))
        return [one for one in rivals if _Rivals([one]).exclude(entry)]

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
        return (
            entry
            for entry in self._running
            if now_ms - entry.lane_ms < ALONE_MS_MAX or self._is_long_rerun(entry, now_ms)
        )

    def _is_long_rerun(self, entry: SqlEntry, now_ms: int) -> bool:
        """Whether a loser is still working here. It could never win if the others came back."""
        if not (rules.keeps_all_out(entry.lost) and self._is_live(entry)):
            return False
        if entry.busy_ms is None:
            return now_ms - (entry.idle_ms or 0) < ALONE_MS_MAX
        return entry.lock is None


def _is_on_trial(entry: SqlEntry) -> bool:
    return entry.crashes >= CRASHES_MAX - 1


def _level(entry: SqlEntry) -> int:
    if _is_on_trial(entry) or rules.keeps_all_out(entry.lost):
        return ALONE
    return max(entry.lost_calls, ALONE_IN_KIND if rules.reruns_alone(entry.lost.runs) else 0)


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


def _blocker_behind(holder: SqlEntry, running: Iterable[SqlEntry]) -> SqlEntry | None:
    """Return the entry to wound for a holder's lane, if the holder can be part of a deadlock.

    A holder that has called a provider is spared if it only waits for another entry here. That
    entry's own wait would then be the one that closes the cycle.
    """
    work = holder.next_message
    if holder.busy_ms is None or work is None or rules.may_give_up_connection(work.command):
        return holder
    lock = holder.lock
    if lock is None or lock.holder.startswith(ANOTHER_PROGRAM):
        return None
    root = next((entry for entry in running if entry.transaction == lock.holder), None)
    if root is None or lock.key != A_ROW:
        return holder
    return root if root.busy_ms is None else None
