"""Lets the flows that have lost a serialization conflict run again one after another; no I/O.

Waiting for a row does not help above READ COMMITTED, because the waiter's snapshot is older than
the holder's commit. If all losers ran again at once, all but one would lose again. So they stand in
a *line*, and each begins when the one before it commits. The server itself makes it wait for that
COMMIT, so the permit changes hands without a round trip; see `jobs.LinePermit`.

A new flow joins a quick line at once if it is among the `LikelyLosers`. Any other costs at most one
lost run: its own, or that of the rerun which it has overtaken.

A line may have flows for several rows. Two reruns that overlap and both succeed prove that, and the
line then lets more of them run at once. A row that changes hands slowly gets a line of its own, so
that its losers do not delay those of other rows.

A run that loses while no other flow of the service commits has lost to an *outsider*, which is
another program or service. No line can make that wait; `shared_policy/services` says what follows.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import Final, NamedTuple

from raytx.actors.runtime.databases.protocol.crowds import SHARE, STUCK_MS
from raytx.actors.runtime.databases.protocol.entries import LineName, SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import FailureCause, LinePermit
from raytx.actors.runtime.databases.protocol.likely_losers import LikelyLosers
from raytx.shared_policy import services as rules
from raytx.shared_policy.services import Losses

# A rerun that has taken this long keeps nobody waiting, because its call may hang.
PERMIT_MS_MAX: Final = 5_000
# A row counts as slow if somebody waits for a holder that has been running for this long.
SLOW_MS: Final = 100
# After this many successes, a line tries two reruns at once. On one row, that costs a run.
PROBE_AFTER: Final = 8
# Each such run doubles the number of successes until the next try, up to this many.
PROBE_AFTER_MAX: Final = 32
# How many losers are remembered. A flow that aborts meanwhile never comes back.
LOSERS_MAX: Final = 10_000

_Heap = list[tuple[tuple[int, str, str], int, SqlEntry]]


def note_wait(waiter: SqlEntry, holder: SqlEntry, now_ms: int) -> None:
    """Name a slow row after its first holder. The name passes on to all who compete for it."""
    if now_ms - holder.lane_ms >= SLOW_MS:
        holder.slow_row = holder.slow_row or waiter.slow_row or holder.transaction
        waiter.slow_row = holder.slow_row


class _Loss(NamedTuple):
    """The line of a flow's latest conflict, and all that it has lost in a row."""

    line: LineName
    lost: Losses


class _Permit(NamedTuple):
    since_ms: int
    # The line's `wins` when the permit was given, including those that it has waited for.
    wins_before: int


@dataclass(eq=False)
class _Line:
    permit_ms_max: int
    with_caller: _Heap = field(default_factory=list)
    without_caller: _Heap = field(default_factory=list)
    permits: dict[SqlEntry, _Permit] = field(default_factory=dict)
    width: int = 1
    wins: int = 0
    taken: int = 0
    probe_after: int = PROBE_AFTER
    # What the reruns have lost since they last won easily, and how many since the latest win.
    lost: Losses = field(default_factory=Losses)
    lost_since_win: int = 0

    @property
    def waiting(self) -> int:
        return len(self.with_caller) + len(self.without_caller)

    def add(self, entry: SqlEntry) -> None:
        heap = self.without_caller if entry.has_no_caller else self.with_caller
        heappush(heap, (entry.age, entry.ticket, entry))

    def take(self) -> SqlEntry:
        """Remove the oldest flow with a caller, but leave the others one in `SHARE` permits."""
        self.taken += 1
        is_due = self.taken % SHARE == 0 or not self.with_caller
        heap = self.without_caller if is_due and self.without_caller else self.with_caller
        *_, entry = heappop(heap)
        return entry

    def promote(self, transaction: str) -> None:
        promoted = [entry for *_, entry in self.without_caller if entry.transaction == transaction]
        self.without_caller = [one for one in self.without_caller if one[-1] not in promoted]
        heapify(self.without_caller)
        for entry in promoted:
            entry.has_no_caller = False
            self.add(entry)

    def note_loss(self, entry: SqlEntry, to_outsiders: int, now_ms: int) -> None:
        self.lost_since_win += 1
        self.lost = Losses(
            runs=self.lost.runs + 1,
            to_outsiders=self.lost.to_outsiders + to_outsiders,
            since_ms=self.lost.since_ms if self.lost.runs else entry.lane_ms,
            outsider_ms=now_ms if to_outsiders else self.lost.outsider_ms,
        )

    def note_win(self, permit: _Permit) -> None:
        # A rare win does not end the line's starvation, because most flows would wait in vain.
        if self.lost_since_win < rules.LOST_RUNS_TO_ALONE:
            self.lost = Losses()
        self.lost_since_win = 0
        has_overlapped = self.has_overlapped(permit)
        self.wins += 1
        if has_overlapped:
            self.probe_after = PROBE_AFTER
        is_probe = self.width == 1 and self.wins % self.probe_after == 0
        if self.waiting > self.width and (has_overlapped or is_probe):
            self.width += 1

    def has_overlapped(self, permit: _Permit) -> bool:
        return permit.wins_before < self.wins

    def narrow(self) -> None:
        if self.width > 1:
            self.width -= 1
            self.probe_after = min(2 * self.probe_after, PROBE_AFTER_MAX)

    def give_permits(self, now_ms: int, is_live: Callable[[SqlEntry], bool]) -> Iterator[SqlEntry]:
        while self.waiting:
            recent = self.recent(now_ms)
            committing = tuple(one.ticket for one in recent if one.is_committing)
            if len(recent) - len(committing) >= self.width:
                return
            entry = self.take()
            entry.line = None
            if is_live(entry):
                entry.permit = LinePermit(follows=committing)
                self.permits[entry] = _Permit(now_ms, self.wins + len(committing))
                yield entry

    def recent(self, now_ms: int) -> list[SqlEntry]:
        after_ms = now_ms - self.permit_ms_max
        return [entry for entry, permit in self.permits.items() if permit.since_ms > after_ms]


class RerunLines:
    """There is a line for each first operation, each cause and each slow row.

    Losers of a popular row thus never delay a flow that PostgreSQL has cancelled as a precaution.
    `running` is a live view of the entries that have lanes.

    Attributes:
        commits: how many entries have given their lanes back after what may have been a commit.
        guesses: about the lines of quick rows, for as long as those lines have flows.
    """

    def __init__(self, running: Collection[SqlEntry], is_live: Callable[[SqlEntry], bool]) -> None:
        self.commits = 0
        self.guesses = LikelyLosers()
        self._running = running
        self._is_live = is_live
        self._losses: dict[str, _Loss] = {}
        self._lines: dict[LineName, _Line] = {}

    def note_loss(self, entry: SqlEntry, cause: FailureCause, now_ms: int) -> None:
        to_outsiders = 0 if self._has_rival(entry) else 1
        lost = Losses(
            runs=entry.lost.runs + 1,
            work_ms=entry.lost.work_ms + entry.work_ms,
            to_outsiders=entry.lost.to_outsiders + to_outsiders,
            since_ms=entry.lost.since_ms if entry.lost.runs > 1 else entry.lane_ms,
            latest_ms=now_ms,
            outsider_ms=now_ms if to_outsiders else entry.lost.outsider_ms,
        )
        if line := self._line_of_permit(entry):
            line.note_loss(entry, to_outsiders, now_ms)
            # One flow's proof is enough, or each would keep all others out to get its own.
            if line.lost.outsider_ms > lost.outsider_ms:
                lost = lost._replace(
                    to_outsiders=lost.to_outsiders or 1, outsider_ms=line.lost.outsider_ms
                )
        self._remember(entry, cause, lost)
        entry.has_lost = True

    def note_blame(self, entry: SqlEntry, now_ms: int) -> None:
        """Count the work of a flow that may have to give way, so that a long step reruns alone."""
        work_ms = entry.lost.work_ms + entry.work_ms_at(now_ms)
        lost = entry.lost._replace(runs=entry.lost.runs + 1, work_ms=work_ms)
        self._remember(entry, FailureCause.NO_PREDICATE_LOCK, lost)

    def lost_by(self, transaction: str) -> Losses:
        """Return what a flow has lost since it last committed here."""
        loss = self._losses.get(transaction)
        return loss.lost if loss else Losses()

    def is_starved(self, entry: SqlEntry) -> bool:
        """Whether a loser cannot win. The flows in a long line need not each find that out."""
        if rules.is_starved(self.lost_by(entry.transaction)):
            return True
        line = self._line_of_permit(entry)
        return line is not None and entry.lost.runs > 0 and rules.is_starved(line.lost)

    def admit(self, entry: SqlEntry, now_ms: int) -> bool:
        """Put an entry in a line if it follows a lost run or would lose; return whether it is."""
        # An entry that has already had its permit comes again if its lane got no connection.
        if entry.permit is not None:
            return False
        if loss := self._losses.get(entry.transaction):
            entry.lost = loss.lost
            entry.line = loss.line
            entry.slow_row = loss.line.slow_row
            if loss.line == _quick_line(entry.kind):
                self.guesses.note_loser(entry, now_ms)
        elif entry.holds_nothing and not entry.answers and self.guesses.is_likely(entry, now_ms):
            # A flow that holds something elsewhere must not wait on a mere guess.
            entry.line = _quick_line(entry.kind)
        else:
            return False
        self._lines.setdefault(entry.line, _Line(_permit_ms_max(entry.line))).add(entry)
        return True

    def promote(self, transaction: str) -> None:
        """Treat a waiting flow as one with a caller."""
        for line in self._lines.values():
            line.promote(transaction)

    def due(self, now_ms: int) -> Iterator[SqlEntry]:
        """Remove and yield the entries that get a permit."""
        for name, line in list(self._lines.items()):
            for entry in [entry for entry in line.permits if self._has_ended(entry)]:
                self._end_permit(line, entry)
            yield from line.give_permits(now_ms, self._is_live)
            if not (line.waiting or line.permits):
                del self._lines[name]
                if name == _quick_line(name.kind):
                    self.guesses.forget(name.kind)

    def ahead_of(self, entry: SqlEntry, now_ms: int) -> list[SqlEntry]:
        """Return the running entries for whose end an entry is waiting in a line."""
        permits = self._lines[entry.line].recent(now_ms) if entry.line else []
        return [one for one in permits if one in self._running]

    def _remember(self, entry: SqlEntry, cause: FailureCause, lost: Losses) -> None:
        work = entry.next_message
        has_called = work is not None and work.command.sql.has_called
        name = LineName(entry.kind, cause, entry.slow_row, has_called)
        self._losses[entry.transaction] = _Loss(name, lost)
        if len(self._losses) > LOSERS_MAX:
            del self._losses[next(iter(self._losses))]

    def _line_of_permit(self, entry: SqlEntry) -> _Line | None:
        return next((line for line in self._lines.values() if entry in line.permits), None)

    def _has_rival(self, entry: SqlEntry) -> bool:
        """Whether another entry may have committed since this one began."""
        others = (one for one in self._running if one is not entry)
        return self.commits > entry.commits_before or any(one.may_have_committed for one in others)

    def _end_permit(self, line: _Line, entry: SqlEntry) -> None:
        """A flow that neither wins nor loses stays a loser, as when it must replace a call."""
        permit = line.permits.pop(entry)
        has_won = not entry.has_lost and (entry.is_sealed or entry.call is not None)
        # Flows that are refused, as when their product has sold out, change no row.
        is_refused = any(answer.code for answer in entry.answers)
        if is_refused or (has_won and line.has_overlapped(permit)):
            self.guesses.forget(entry.kind)
        if entry.has_lost:
            line.narrow()
        elif has_won:
            self._losses.pop(entry.transaction, None)
            line.note_win(permit)

    def _has_ended(self, entry: SqlEntry) -> bool:
        """A dropped entry keeps its rows until its lane has rolled back or committed."""
        return not self._is_live(entry) and entry not in self._running


def _quick_line(kind: str) -> LineName:
    """Name the only line that flows join on a guess. In the others, a wrong one would cost much."""
    return LineName(kind, FailureCause.STALE, slow_row="", has_called=False)


def _permit_ms_max(name: LineName) -> int:
    """Wait long for a rerun only if the next one needs its row, or may repeat a call by losing."""
    return PERMIT_MS_MAX if name.slow_row or name.has_called else STUCK_MS
