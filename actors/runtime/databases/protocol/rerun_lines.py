"""Lets the flows that have lost a serialization conflict run again one after another; no I/O.

Waiting for a row does not help above READ COMMITTED, because the waiter's snapshot is older than
the holder's commit. If all losers ran again at once, all but one would lose again. So they stand in
a *line*, and each begins when the one before it has ended. New flows do not wait, because nobody
knows which rows they need. Each of them then costs at most one lost run: its own, or that of the
rerun which it has overtaken.

A line may have flows for several rows. Two reruns that overlap and both succeed prove that, and the
line then lets more of them run at once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final, NamedTuple

from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import FailureCause

# A rerun that has taken this long keeps nobody waiting, because its call may hang.
TURN_MS_MAX: Final = 5_000
# After this many successes, a line tries two reruns at once. On one row, that costs a run.
PROBE_AFTER: Final = 8
# How many losers are remembered. A flow that aborts meanwhile never comes back.
LOSERS_MAX: Final = 10_000


class _Loss(NamedTuple):
    """A flow's latest conflict. `runs` is the number of runs that it has lost in a row."""

    cause: FailureCause
    runs: int


class _Turn(NamedTuple):
    since_ms: int
    # The line's `wins` when the turn began.
    wins_before: int


@dataclass(eq=False)
class _Line:
    # Flows with a caller come first, and then the oldest.
    waiting: list[tuple[bool, tuple[int, str, str], int, SqlEntry]] = field(default_factory=list)
    turns: dict[SqlEntry, _Turn] = field(default_factory=dict)
    width: int = 1
    wins: int = 0

    def note_win(self, turn: _Turn) -> None:
        has_overlapped = turn.wins_before < self.wins
        self.wins += 1
        is_probe = self.width == 1 and self.wins % PROBE_AFTER == 0
        if len(self.waiting) > self.width and (has_overlapped or is_probe):
            self.width += 1

    def recent(self, now_ms: int) -> list[SqlEntry]:
        return [entry for entry, turn in self.turns.items() if now_ms - turn.since_ms < TURN_MS_MAX]


class RerunLines:
    """There is a line for each first operation and each cause.

    Losers of a popular row thus never delay a flow that PostgreSQL has cancelled as a precaution.
    `running` is a live view of the entries that have lanes.
    """

    def __init__(self, running: Collection[SqlEntry], is_live: Callable[[SqlEntry], bool]) -> None:
        self._running = running
        self._is_live = is_live
        self._losses: dict[str, _Loss] = {}
        self._lines: dict[tuple[str, FailureCause], _Line] = {}

    def note_loss(self, entry: SqlEntry, cause: FailureCause) -> None:
        self._losses[entry.transaction] = _Loss(cause, entry.lost_runs + 1)
        if len(self._losses) > LOSERS_MAX:
            del self._losses[next(iter(self._losses))]
        entry.has_lost = True

    def lost_runs_of(self, transaction: str) -> int:
        """Count the runs that a flow has lost since it last committed here."""
        loss = self._losses.get(transaction)
        return loss.runs if loss else 0

    def admit(self, entry: SqlEntry) -> bool:
        """Put an entry in its line if it follows a lost run, and return whether it does."""
        loss = self._losses.get(entry.transaction)
        # An entry that has already had its turn comes again if its lane got no connection.
        if loss is None or entry.lost_runs:
            return False
        entry.lost_runs = loss.runs
        entry.line = entry.kind, loss.cause
        line = self._lines.setdefault(entry.line, _Line())
        heappush(line.waiting, (entry.has_no_caller, entry.age, entry.ticket, entry))
        return True

    def due(self, now_ms: int) -> Iterator[SqlEntry]:
        """Remove and yield the entries whose turn has come."""
        for name, line in list(self._lines.items()):
            for entry in [entry for entry in line.turns if self._has_ended(entry)]:
                self._end_turn(line, entry)
            while line.waiting and len(line.recent(now_ms)) < line.width:
                *_, entry = heappop(line.waiting)
                entry.line = None
                if self._is_live(entry):
                    line.turns[entry] = _Turn(now_ms, line.wins)
                    yield entry
            if not (line.waiting or line.turns):
                del self._lines[name]

    def ahead_of(self, entry: SqlEntry, now_ms: int) -> list[SqlEntry]:
        """Return the running entries for whose end an entry is waiting in a line."""
        turns = self._lines[entry.line].recent(now_ms) if entry.line else []
        return [one for one in turns if one in self._running]

    def _end_turn(self, line: _Line, entry: SqlEntry) -> None:
        """A flow that neither wins nor loses stays a loser, as when it must replace a call."""
        turn = line.turns.pop(entry)
        if entry.has_lost:
            line.width = max(line.width - 1, 1)
        elif entry.is_sealed or entry.call is not None:
            self._losses.pop(entry.transaction, None)
            line.note_win(turn)

    def _has_ended(self, entry: SqlEntry) -> bool:
        """A dropped entry keeps its rows until its lane has rolled back or committed."""
        return not self._is_live(entry) and entry not in self._running
