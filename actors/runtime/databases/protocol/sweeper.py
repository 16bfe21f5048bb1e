"""Makes sure that no row of a service's own database stays locked, without I/O or a clock.

Each tick looks at the steps that wait, and wounds the younger holders. That breaks the deadlocks
across databases, which no single server can see. Each sweep asks the shards about old open and
prepared transactions, says which of them other programs are waiting for, and ends the sessions that
nobody owns any more.
"""

from collections.abc import Collection, Iterable, Iterator
from functools import partial
from typing import Any, Final

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import (
    Blocker,
    ExecutionId,
    Failure,
    FailureCause,
    Waits,
)
from raytx.actors.runtime.databases.protocol.rerun_lines import note_wait
from raytx.actors.runtime.steps import ledger
from raytx.actors.runtime.steps.work import REPORT_AFTER_MS, Handled, Work
from raytx.shared_policy.services import STANDSTILL_MS
from raytx.storage.place import Loss
from raytx.wire.messages import (
    A_CONNECTION,
    A_ROW,
    A_WORKER,
    Command,
    Inquiry,
    Kind,
    LockWait,
    Reply,
    Status,
)
from raytx.wire.statuses import DatabaseReport, VoteReport
from raytx.wire.step_names import seal_name

TICK_MS: Final = 50
SWEEP_MS: Final = 1_000
# The status reports a database that leaves a survey unanswered for this long.
UNANSWERED_MS: Final = 3_000
# The status lists at most this many votes, the oldest first.
VOTES_SHOWN_MAX: Final = 100
# A queued flow's shard learns who has the lanes once they have not changed hands for this long.
STILL_MS: Final = 100
# Each queued flow adds this to that time, which limits the rate of these reports.
STILL_MS_PER_FLOW: Final = 2
_OTHER_PROGRAMS: Final = "the server's other clients"


class Sweeper:
    """Adds its jobs, replies and inquiries to the effects of the core."""

    def __init__(self, core: DatabaseCore, *, frees_rows: bool = False) -> None:
        self._frees_rows = frees_rows
        # The transactions for whose rows other programs were waiting at the last sweep.
        self._blocking: list[str] = []
        self._core = core
        self._step = seal_name(core.service)
        self._is_finding_waits = False
        self.is_surveying = False
        self._survey_ms = 0
        # Whether any survey has ended, and whether the latest has found no room for its login.
        self._has_surveyed = False
        self._lacks_room = False
        # The tickets of the sessions that had no entry at the last sweep.
        self._strays: set[int] = set()
        self._first_ticket = core.next_ticket
        # The log's losses. No receipt is purged until they are known.
        self.losses: list[Loss] | None = None
        # The messages without any reply, by their `id`, and when they arrived.
        self._silent: dict[int, tuple[Work, int]] = {}

    @property
    def needs_ticks(self) -> bool:
        return bool(
            self._core.entries or self._core.lanes.by_lane or self._core.reruns or self._silent
        )

    def handle(self, works: list[Work]) -> None:
        for work in works:
            if work.peer:
                self._silent[id(work)] = work, self._core.now_ms
            self._core.handle(work)

    def note_sent(self, replies: list[Handled]) -> None:
        for outcome in replies:
            self._silent.pop(id(outcome.work), None)

    def tick(self) -> None:
        core = self._core
        core.effects.replies.extend(core.reruns)
        core.reruns.clear()
        self._release_blamed()
        slow = [entry for entry in core.entries.values() if self._has_waited(entry, TICK_MS)]
        if queued := [entry for entry in slow if entry.lane is None]:
            self._wait_for_lanes(queued)
        for entry in slow:
            if not entry.is_reported and self._has_waited(entry, REPORT_AFTER_MS):
                core.report(entry)
        self._report_silent()
        running = {
            entry: entry.busy_ms
            for entry in core.lanes.by_lane.values()
            if self._has_waited(entry, TICK_MS)
        }
        if running and not self._is_finding_waits:
            self._is_finding_waits = True
            self._watch(jobs.FindWaits(), partial(self._on_waits, running))

    def sweep(self) -> None:
        core = self._core
        for entry in core.entries.values():
            if core.now_ms - entry.began_ms >= SWEEP_MS and not entry.is_queued:
                self._ask_about(entry)
        if not self.is_surveying:
            self.is_surveying = True
            self._survey_ms = core.now_ms
            core.ended.clear()
            core.lanes.room.begin_survey(core.now_ms)
            sealed = [entry for entry in core.lanes.by_lane.values() if entry.is_sealed]
            self._watch(jobs.Survey(), partial(self._on_survey, core.mark, set(core.votes), sealed))

    def report(self) -> DatabaseReport:
        """Describe the database for the service's status."""
        core = self._core
        unsealed = [
            entry for entry in core.entries.values() if entry.execution_id not in core.votes
        ]
        oldest = sorted(core.votes, key=core.votes.__getitem__)[:VOTES_SHOWN_MAX]
        _, problem = core.problem() or ("", "")
        return DatabaseReport(
            open=sum(entry.lane is not None for entry in unsealed),
            waiting=sum(entry.is_queued or entry.lock is not None for entry in unsealed),
            prepared=len(core.votes),
            votes=[
                VoteReport(
                    transaction=vote.transaction,
                    execution=vote.execution,
                    age_ms=core.now_ms - core.votes[vote],
                )
                for vote in oldest
            ],
            problem=problem or self._delay(),
            has_lost=core.has_lost_receipts,
            mark=core.mark,
            blocking=[] if self._frees_rows else self._blocking,
            shortage=self.shortage(),
            refusal="" if core.outage else core.lanes.room.look().refusal,
            is_starved=self._is_starved(),
        )

    def shortage(self) -> str:
        """Say how far a lack of connections lowers the concurrency, if flows are queued for it."""
        room = self._core.lanes.room
        lanes = room.allowance.lanes
        if lanes >= room.lanes_max or room.look().refusal:
            return ""
        if not any(entry.is_queued for entry in self._core.entries.values()):
            return ""
        source = "its connection pooler" if room.allowance.is_pooled else "its database server"
        return (
            f"{source} has too few connections, so it runs {lanes} of {room.lanes_max} flows at a "
            "time"
        )

    def _is_starved(self) -> bool:
        core = self._core
        if not core.outage:
            return core.lanes.room.is_starved(core.now_ms)
        return not self._has_surveyed or self._lacks_room

    def _delay(self) -> str:
        core = self._core
        waited_ms = core.now_ms - self._survey_ms
        if not self.is_surveying or waited_ms < UNANSWERED_MS:
            return ""
        subject = f"the database of service {core.service!r}"
        return f"{subject} has not answered for {waited_ms // 1_000} s"

    def _release_blamed(self) -> None:
        """End the transaction that keeps the server's predicate locks, or ask its shard to."""
        core = self._core
        entry = core.blamed
        core.blamed = None
        if entry is None or entry.has_seal or not core.is_live(entry):
            return
        core.lanes.queue.lines.note_blame(entry, core.now_ms)
        if not self._frees_rows:
            # Only the shard knows whether a rerun might replace a call.
            self._ask_about(entry, keeps_predicate_locks=True)
        elif entry.next_message is None:
            core.drop(entry)
        else:
            message = "it has kept PostgreSQL from freeing the predicate locks of other orders"
            core.fail(entry, Failure(FailureCause.CONFLICT, code="", message=message))

    def _report_silent(self) -> None:
        """Keep a slow commit, or a long row of quick steps, from looking like a dead service."""
        replies = self._core.effects.replies
        self.note_sent(replies)
        for work, since_ms in self._silent.values():
            if self._core.now_ms - since_ms >= REPORT_AFTER_MS:
                replies.append(Handled(work, self._working(work.command)))

    def _working(self, command: Command) -> Reply:
        """A report on a waiting step must name the lock, or the shard takes the wait for over."""
        entry = self._core.entries.get(command.transaction)
        waiting = entry.next_message if entry and entry.lock else None
        if entry and waiting and _place_of(waiting.command) == _place_of(command):
            return entry.reply_to(command)
        is_queued = self._core.is_queued(command)
        return ledger.answer(command, Status.WORKING, is_excused=is_queued, is_queued=is_queued)

    def _wait_for_lanes(self, queued: list[SqlEntry]) -> None:
        holders = list(self._core.lanes.by_lane.values())
        wounded = self._core.lanes.queue.to_wound(queued, self._core.now_ms)
        # Nobody can be waiting for a flow that holds nothing.
        suspects = [entry for entry in queued if not entry.holds_nothing]
        standstills = {entry: self._standstill_of(entry) for entry in suspects}
        is_moving = all(still_ms < STANDSTILL_MS for still_ms, _ in standstills.values())
        for holder in holders:
            if self._core.now_ms - holder.began_ms >= TICK_MS:
                self._contest(
                    holder, wound=holder in wounded, is_for_lane=True, is_moving=is_moving
                )
        first = holders[0].transaction if holders else _OTHER_PROGRAMS
        least_ms = min(STILL_MS + STILL_MS_PER_FLOW * len(suspects), STANDSTILL_MS)
        for entry in queued:
            still_ms, ahead = standstills.get(entry, (0, ()))
            any_of = _names_behind(ahead) if still_ms >= least_ms else ()
            # The first holder changes often, and the shard hears of that only when it asks again.
            is_news = entry.lock is None or entry.lock.any_of != any_of
            entry.lock = LockWait(A_CONNECTION, first, any_of)
            if is_news:
                self._core.report(entry)

    def _standstill_of(self, entry: SqlEntry) -> tuple[int, Collection[SqlEntry]]:
        """Return for how long a queued entry has waited for the same holders, and those holders."""
        now_ms = self._core.now_ms
        ahead = self._core.lanes.queue.holders_for(entry, now_ms)
        return now_ms - max([entry.busy_ms or 0, *(one.lane_ms for one in ahead)]), ahead

    def _on_waits(self, running: dict[SqlEntry, int | None], waits: Waits | Failure) -> None:
        self._is_finding_waits = False
        core = self._core
        given_up = (entry for entry in running if not core.is_live(entry))
        # Under load, most of these have simply ended, and have no statement to cancel.
        core.interrupt(tuple(entry.ticket for entry in given_up if entry.busy_ms is not None))
        if isinstance(waits, Failure):
            return
        owners = self._owners()
        wounds: dict[SqlEntry, bool] = {}
        current = [
            entry for entry, ms in running.items() if core.is_live(entry) and entry.busy_ms == ms
        ]
        granted = [entry for entry in current if entry.lock and not waits.get(entry.ticket)]
        for entry in granted:
            core.end_wait(entry)
        for entry in (entry for entry in current if waits.get(entry.ticket)):
            ahead = list(_blockers(entry.ticket, waits))
            root = next((blocker for blocker in ahead if blocker not in waits), ahead[0])
            key = A_WORKER if ahead[0] == A_WORKER else A_ROW
            if key == A_ROW and root in owners:
                note_wait(entry, owners[root], core.now_ms)
            with_workers = waits.get(A_WORKER, ()) if key == A_WORKER else ()
            any_of = _names_behind(owners.get(one, one) for one in with_workers)
            lock = LockWait(key, _name_of(owners.get(root, root)), any_of if with_workers else ())
            if entry.lock != lock:
                entry.note_lock(lock, core.now_ms)
                core.report(entry)
            for other in filter(None, map(owners.get, ahead)):
                # Outside a cycle, a session that waits too will move on when the root does.
                if other.ticket not in waits or entry.ticket in ahead:
                    wounds[other] = wounds.get(other) or entry.age < other.age
        for holder, wound in wounds.items():
            # A wound must not overtake the news that its holder no longer waits.
            if holder not in granted:
                self._contest(holder, wound=wound)

    def _owners(self) -> dict[Blocker, SqlEntry]:
        """Map blockers to their entries. A web service holds an entry's rows as a vote."""
        live = list(filter(self._core.is_live, self._core.lanes.by_lane.values()))
        owners: dict[Blocker, SqlEntry] = {entry.ticket: entry for entry in live}
        if self._core.prepares_early:
            owners.update((entry.execution_id, entry) for entry in live)
        return owners

    def _contest(
        self, holder: SqlEntry, *, wound: bool, is_for_lane: bool = False, is_moving: bool = False
    ) -> None:
        """Tell a holder's shard that others are waiting, unless the holder will soon be done."""
        core = self._core
        is_slow = (
            core.now_ms - core.votes.get(holder.execution_id, holder.began_ms) >= REPORT_AFTER_MS
        )
        if core.is_live(holder) and (is_slow or (wound and holder.execution_id not in core.votes)):
            self._ask_about(
                holder, is_contested=True, wound=wound, is_for_lane=is_for_lane, is_moving=is_moving
            )

    def _on_survey(
        self,
        mark: int,
        known: set[ExecutionId],
        sealed: list[SqlEntry],
        found: jobs.Surveyed | Failure,
    ) -> None:
        self.is_surveying = False
        self._has_surveyed = True
        core = self._core
        if isinstance(found, Failure):
            self._lacks_room = core.lanes.room.has_survey_lacked_room()
            core.outage = found.message
            core.lanes.room.note_outage()
            core.lanes.limit()
            self._blocking = []
            return
        core.outage = ""
        core.knows_votes = True
        core.lanes.may_interrupt = found.may_interrupt
        self._note_programs(found.waits or {})
        core.note_highest_receipt(found.top, mark)
        core.lanes.votes_max = found.votes_max
        core.lanes.room.note_survey(found.room, core.now_ms)
        core.lanes.limit()
        self._note_votes(found.votes, known)
        self._end_strays(found.tickets)
        for entry in filter(core.is_live, sealed):
            if entry.execution_id not in found.votes:
                # An operator has settled the vote, so the shard may never send a decision.
                core.drop(entry)
        if core.retention.watermark_ms and self.losses is not None:
            self._watch(jobs.Purge(self._retention_now(), self.losses), lambda _: None)

    def _retention_now(self) -> ledger.Retention:
        """Also keep the barriers that a slow job has yet to meet, even if it was given up."""
        core = self._core
        running = {entry.transaction for entry in core.lanes.by_lane.values()}
        return ledger.Retention(core.retention.watermark_ms, core.retention.exempt | running)

    def _note_programs(self, waits: Waits) -> None:
        """Report the holders that other programs wait for, so that the stalled ones give way."""
        owners = self._owners()
        programs = (key for key in waits if isinstance(key, str) and key != A_WORKER)
        ahead = (one for key in programs for one in _blockers(key, waits))
        found = dict.fromkeys(owners[one] for one in ahead if one in owners)
        holders = [
            entry
            for entry in found
            if self._core.now_ms - entry.began_ms >= SWEEP_MS and not entry.is_sealed
        ]
        self._blocking = [entry.transaction for entry in holders]
        for entry in holders:
            self._ask_about(entry, is_contested=self._frees_rows, blocks_program=True)

    def _note_votes(self, found: dict[ExecutionId, int], known: set[ExecutionId]) -> None:
        """Adopt the database's list of votes, and ask about those that have no entry."""
        core = self._core
        owned = {entry.execution_id for entry in core.lanes.by_lane.values()}
        active = {
            entry.execution_id
            for entry in core.lanes.by_lane.values()
            if not self._has_rested(entry)
        }
        for vote in known - found.keys() - active:
            core.votes.pop(vote, None)
        for vote, age_ms in found.items():
            if vote not in known and vote not in core.ended:
                core.votes.setdefault(vote, core.now_ms - age_ms)
            if vote in core.votes and vote not in owned:
                # Any owner may answer. After a restore, the vote's own epoch may be too high.
                inquiry = Inquiry(
                    vote.transaction, self._step, epoch=1, execution=vote.execution, is_sealed=True
                )
                core.effects.inquiries.append(inquiry)

    def _has_rested(self, entry: SqlEntry) -> bool:
        """Whether an unsealed entry has run no job since the latest survey began."""
        if not self._core.is_live(entry) or entry.is_sealed or entry.busy_ms is not None:
            return False
        return entry.idle_ms is not None and entry.idle_ms < self._survey_ms

    def _end_strays(self, tickets: list[int]) -> None:
        """End the sessions of predecessors, of broken connections, and of handlers that hang."""
        core = self._core
        before = self._strays
        live = {entry.ticket for entry in core.lanes.by_lane.values() if core.is_live(entry)}
        # A higher ticket belongs to a successor.
        self._strays = {ticket for ticket in tickets if ticket < core.next_ticket} - live
        stale = (
            ticket
            for ticket in sorted(self._strays)
            if ticket < self._first_ticket or ticket in before
        )
        core.interrupt(tuple(stale), ends=True)

    def _ask_about(
        self,
        entry: SqlEntry,
        *,
        is_contested: bool = False,
        wound: bool = False,
        is_for_lane: bool = False,
        is_moving: bool = False,
        blocks_program: bool = False,
        keeps_predicate_locks: bool = False,
    ) -> None:
        if entry.call is not None:
            # The call of a direct step ends by itself, and no shard could end it sooner.
            return
        # The answer would end earlier executions too, so their votes count as well.
        is_sealed = any(vote.transaction == entry.transaction for vote in self._core.votes)
        self._core.effects.inquiries.append(
            Inquiry(
                entry.transaction,
                self._step,
                entry.epoch,
                entry.execution,
                wound,
                is_contested=is_contested,
                is_carried=not is_sealed,
                is_sealed=is_sealed,
                blocks_program=blocks_program,
                is_for_connection=is_for_lane,
                is_moving=is_moving,
                keeps_predicate_locks=keeps_predicate_locks,
            )
        )

    def _has_waited(self, entry: SqlEntry, least_ms: int) -> bool:
        return entry.has_waited(least_ms, self._core.now_ms)

    def _watch(self, job: jobs.Job, then: Any) -> None:
        self._core.effects.jobs.append((jobs.WATCH_LANE, job, then))


def _blockers(waiter: Blocker, waits: Waits) -> Iterator[Blocker]:
    """Yield every session that a waiter depends on. In a deadlock, that includes the waiter."""
    found = list(dict.fromkeys(waits[waiter]))
    for node in found:
        yield node
        found += [other for other in waits.get(node, ()) if other not in found]


def _names_behind(holders: Iterable[SqlEntry | Blocker]) -> tuple[str, ...]:
    """Name the transactions on which these holders of lanes or workers depend."""
    names = set()
    for holder in holders:
        # No shard knows what a direct step or a query step is waiting for.
        lock = holder.lock if isinstance(holder, SqlEntry) and holder.call else None
        names.add(lock.holder if lock else _name_of(holder))
    return tuple(sorted(names)) or (_OTHER_PROGRAMS,)


def _name_of(holder: SqlEntry | Blocker) -> str:
    if isinstance(holder, SqlEntry | ExecutionId):
        return holder.transaction
    return holder if isinstance(holder, str) else "a session that is being closed"


def _place_of(command: Command) -> tuple[Kind, int, int]:
    return command.kind, command.execution, command.position
