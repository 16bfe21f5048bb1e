"""Runs the `prepare_x`, `commit_x` and `rollback_x` of a `DatabaseService`, without I/O or a clock.

Each call is one local transaction, which ends by replacing the step's barrier; see `barriers.py`.
A call writes even if it finds its work done, so that its answer waits for a synchronous standby.

A call that has lost a serialization conflict queues again. Every other failure goes to the shard,
whose policy decides.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.barriers import (
    Barrier,
    BarrierContents,
    Stage,
    is_barrier,
    owner_of,
)
from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import Answer, Failure, FailureCause, Receipt
from raytx.actors.runtime.steps.ledger import Key, Retention
from raytx.actors.runtime.steps.work import Work
from raytx.errors import ErrorCode
from raytx.retry import OVERDUE
from raytx.shared_policy import services as rules
from raytx.wire.direct_steps import Direct, DirectTerms
from raytx.wire.ids import began_ms_of, fingerprint_of
from raytx.wire.messages import Command, Kind, Status
from raytx.wire.receipt_names import LostPeriod, OrderName

# One statement records the commits of at most this many steps.
MARKS_MAX: Final = 256
_NOTHING: Final = Answer(b"")
_PERMANENT: Final = (FailureCause.CONSTRAINT, FailureCause.INVALID)
_ROLLED_BACK: Final = "the step has already been rolled back"


class SharedCore(Protocol):
    """The parts of `DatabaseCore` that direct and query steps share with `transact_` steps."""

    service: str
    mark: int
    retention: Retention
    lost_period: LostPeriod

    def problem(self) -> tuple[str, str] | None: ...

    def note_highest_receipt(self, highest: int, mark_before: int) -> None: ...

    def next_number(self) -> int: ...

    def new_entry(self, work: Work, execution: int) -> SqlEntry: ...

    def enqueue(self, entry: SqlEntry, command: Command) -> None: ...

    def start(self, entry: SqlEntry, job: jobs.Job, then: Callable[..., None]) -> None: ...

    def start_common(self, job: jobs.Job, then: Callable[..., None]) -> None: ...

    def is_live(self, entry: SqlEntry) -> bool: ...

    def drop(self, entry: SqlEntry) -> None: ...

    def fail(self, entry: SqlEntry, failure: Failure) -> None: ...

    def quarantine(self, command: Command) -> str: ...

    def clear_suspicion(self, entry: SqlEntry, command: Command) -> None: ...

    def reply(
        self, work: Work, status: Status, code: str = "", message: str = "", **fields: object
    ) -> None: ...


@dataclass(eq=False)
class DirectCalls:
    """Handles the commands of direct steps. At most one call of each step is under way."""

    _core: SharedCore
    _running: dict[Key, DirectCall] = field(default_factory=dict)
    # The commits without a handler that wait for the next `MarkCommitted`.
    _unmarked: dict[Key, Work] = field(default_factory=dict)
    _is_marking: bool = False

    def handle(self, work: Work) -> None:
        command = work.command
        key = command.transaction, command.step
        if command.retried_ms:
            # A call of an earlier attempt may be under way, and would still be refused.
            self._core.quarantine(command)
        running = self._running.get(key)
        if running is not None and running.kind is command.kind and not command.resolved:
            running.repeat(work)
        elif running is not None and command.kind is Kind.PREPARE:
            self._core.reply(work, Status.NO, ErrorCode.LATE_PREPARE, "the step has been decided")
        elif problem := self._core.problem():
            self._core.reply(work, Status.NOT_SERVING, *problem)
        elif self._core.retention.has_expired(command.transaction):
            self._answer_expired(work)
        elif running is None and command.kind is Kind.COMMIT and not _has_handler(command):
            self._unmarked[key] = work
            self._mark()
        else:
            self._begin(work)

    def is_queued(self, command: Command) -> bool:
        running = self._running.get((command.transaction, command.step))
        return running is not None and running.is_queued

    def _answer_expired(self, work: Work) -> None:
        """The transaction has ended long ago, and its barriers may be gone."""
        if work.command.kind is Kind.PREPARE:
            message = "the transaction is older than the retention period"
            self._core.reply(work, Status.NO, ErrorCode.EXPIRED, message)
        else:
            self._core.reply(work, Status.ACK)

    def _begin(self, work: Work) -> None:
        key = work.command.transaction, work.command.step
        if (earlier := self._running.get(key)) is not None:
            # Its COMMIT may be on its way, but the barrier lets only one of the two calls succeed.
            earlier.end()
        call = DirectCall(self._core, work, lambda: self._running.pop(key), self._begin)
        self._running[key] = call
        call.enqueue()

    def _mark(self) -> None:
        """Record many commits with one statement, because none of them has a handler to run."""
        if self._is_marking or not self._unmarked:
            return
        works = [self._unmarked.pop(key) for key in list(self._unmarked)[:MARKS_MAX]]
        number = self._core.next_number()
        self._is_marking = True
        job = jobs.MarkCommitted([_barrier_of(work.command) for work in works], number)
        self._core.start_common(job, partial(self._on_marked, works, number))

    def _on_marked(self, works: list[Work], number: int, marked: set[str] | Failure) -> None:
        self._is_marking = False
        for work in works:
            if isinstance(marked, Failure) or _barrier_of(work.command) not in marked:
                # An ordinary call finds out what is wrong.
                self._begin(work)
            else:
                self._core.mark = max(self._core.mark, number)
                self._core.reply(work, Status.ACK)
        self._mark()


class DirectCall:
    """One call of a step, from its wait for a lane until its answer."""

    def __init__(
        self,
        core: SharedCore,
        work: Work,
        on_end: Callable[[], object],
        begin_again: Callable[[Work], None],
    ) -> None:
        self.kind = work.command.kind
        self._core = core
        self._work = work
        self._on_end = on_end
        self._begin_again = begin_again
        self._terms = _terms_of(work.command)
        self._entry = core.new_entry(work, 0)
        self._entry.call = self
        # MySQL names the open transaction after the execution.
        self._command = replace(work.command, execution=self._entry.ticket)
        # The step's barrier as this call has found it.
        self._row: Receipt | None = None
        command = work.command
        fingerprint = fingerprint_of(command.operation, command.request)
        contents = BarrierContents(self._terms.key, command.step, fingerprint, _NOTHING)
        self._blank = Barrier(_barrier_of(command), command.transaction, Stage.UNDONE, contents)

    @property
    def is_queued(self) -> bool:
        return self._entry.is_queued

    def enqueue(self) -> None:
        self._core.enqueue(self._entry, self._command)

    def repeat(self, work: Work) -> None:
        """Let a later attempt get this call's answer."""
        if work.command.attempt >= self._work.command.attempt:
            self._work = work
        self._core.reply(work, Status.WORKING, is_excused=self.is_queued, is_queued=self.is_queued)

    def begin(self) -> None:
        """Open the transaction. A first prepare runs and commits within the same job."""
        core = self._core
        entry = self._entry
        is_suspect = entry.crashes > 0
        job = jobs.Begin(entry.ticket, self._terms.identity, mark=core.mark, is_suspect=is_suspect)
        seal = self._seal_of(self._blank)
        may_run = not (is_suspect or self._command.call.is_overdue or core.problem())
        if self.kind is Kind.PREPARE and may_run:
            job = replace(job, first=self._command, seal=seal)
        core.start(entry, job, partial(self._on_began, core.mark, seal))

    def fail(self, failure: Failure) -> None:
        is_final = self.kind is Kind.PREPARE and failure.cause in _PERMANENT
        has_lost = failure.cause in jobs.NOT_SERIALIZABLE
        if is_final and rules.refuses_after_permanent_error(self._work.command):
            self._store(
                self._blank.answered(
                    Answer(result=b"", code=str(failure.code), message=failure.message)
                )
            )
        elif has_lost and rules.reruns_at_once(self._entry.lost.runs + 1):
            self.give_way()
        elif failure.cause in jobs.CONFLICTS:
            self._reply(Status.NOT_YET, "", failure.message)
        elif failure.cause is FailureCause.MISFIT:
            self._reply(Status.NO, failure.code, failure.message)
        elif failure.cause is FailureCause.UNREACHABLE:
            self._reply(Status.NOT_SERVING, failure.code, failure.message)
        else:
            self._reply(Status.ERROR, failure.code, failure.message, reason_code=failure.reason)

    def give_way(self) -> None:
        """Queue for a lane again. A `NOT_YET` would use up the attempts of an undo."""
        self.excuse()
        self._begin_again(self._work)

    def excuse(self) -> None:
        """Tell the shard that this attempt does not count, because the call needs a lane."""
        self._core.reply(self._work, Status.WORKING, is_excused=True)

    def end(self) -> None:
        """Give the lane up. A COMMIT that is on its way may still take effect."""
        self._on_end()
        if self._core.is_live(self._entry):
            self._core.drop(self._entry)

    def _on_began(
        self, mark_before: int, seal: jobs.Seal, _entry: SqlEntry, began: jobs.BeginResult
    ) -> None:
        self._core.note_highest_receipt(began.top, mark_before)
        if began.answer:
            self._on_ran(seal, self._entry, began.answer)
        elif problem := self._core.problem():
            self._reply(Status.NOT_SERVING, *problem)
        elif began.failure:
            self._core.fail(self._entry, began.failure)
        else:
            self._continue_from(began.receipt)

    def _continue_from(self, row: Receipt | None) -> None:
        is_own_row = row is not None and row.identity == self._blank.identity
        if is_own_row:
            self._row = row
        if row is None or not self._is_of_this_order(row):
            found = None
        elif is_own_row:
            found = Barrier.of(row)
        else:
            self._after_other_commit(row)
            return
        if found and began_ms_of(found.owner) > began_ms_of(self._entry.transaction):
            # This message was delayed until a later run of the order had taken the step over.
            self._answer_expired()
        elif self.kind is Kind.PREPARE:
            self._prepare(found)
        else:
            self._finish(found)

    def _is_of_this_order(self, row: Receipt) -> bool:
        """A row of an expired key does not count, nor does a lost run that has left no changes."""
        core = self._core
        owner = owner_of(row)
        if owner == self._entry.transaction:
            return True
        if is_barrier(row) and row.execution in (Stage.REFUSED, Stage.UNDONE):
            return began_ms_of(owner) > began_ms_of(self._entry.transaction)
        watermark_ms = core.retention.watermark_ms
        return core.lost_period.proves(owner, self._entry.transaction, watermark_ms, row.sealed_ms)

    def _after_other_commit(self, row: Receipt) -> None:
        """The step has no barrier, but another row proves that the order has committed."""
        if self.kind is not Kind.PREPARE:
            self._finish(None)
        elif self._terms.may_replay:
            self._run(self._blank)
        else:
            self._doubt(f"has committed this order without it, as transaction {owner_of(row)}")

    def _prepare(self, found: Barrier | None) -> None:
        own = self._entry.transaction
        if found is None and self._command.call.is_overdue:
            self._reply(Status.ERROR, ErrorCode.TIMEOUT, OVERDUE)
        elif found is None:
            self._run(self._blank)
        elif found.owner == own and found.stage in (Stage.UNDONE, Stage.KEPT):
            # The shard ignores this answer, unless the log has lost the rollback.
            self._doubt("has given it up in a run that the log has lost, so cancel the order")
        elif found.contents.fingerprint != self._blank.contents.fingerprint:
            self._doubt(f"has run it with a different request, in transaction {found.owner}")
        elif found.stage is Stage.COMMITTED and not self._terms.may_replay:
            self._doubt(f"has already committed this order, as transaction {found.owner}")
        elif found.stage is Stage.COMMITTED:
            self._store(found)
        else:
            # Unless the barrier is this transaction's own, the log has lost the run that left it.
            self._store(found._replace(owner=own).answered(found.contents.answer))

    def _finish(self, found: Barrier | None) -> None:
        command = self._command
        goal = self._goal()
        # The log has the step's result, so its barrier must have been lost.
        if found is None and self._terms.is_applied and not command.resolved:
            self._contradict("has no record of it, so it was restored or replaced")
        elif found is None:
            # This keeps a prepare that is still running from committing.
            stage = Stage.COMMITTED if self.kind is Kind.COMMIT else Stage.UNDONE
            self._store(self._blank._replace(stage=stage))
        elif found.stage in (Stage.APPLIED, Stage.KEPT) and found.owner != command.transaction:
            # The prepare has not got as far as taking over the step of a lost run.
            self._finish_applied(found._replace(owner=command.transaction, stage=goal))
        elif found.stage is Stage.APPLIED:
            self._finish_applied(found._replace(stage=goal))
        elif command.resolved or (found.stage is Stage.COMMITTED) == (goal is Stage.COMMITTED):
            self._store(found)
        else:
            self._contradict(f"has {found.stage.name.lower()} it in a run that the log has lost")

    def _goal(self) -> Stage:
        if self.kind is Kind.COMMIT:
            return Stage.COMMITTED
        return Stage.UNDONE if self._terms.handlers & Direct.UNDO else Stage.KEPT

    def _finish_applied(self, finished: Barrier) -> None:
        if not _has_handler(self._command):
            self._store(finished)
        elif finished.contents.fingerprint != self._blank.contents.fingerprint:
            self._contradict("has run it with a different request")
        else:
            self._run(finished)

    def _run(self, barrier: Barrier) -> None:
        """Call the handler, and commit with this barrier. The lane adds a prepare's answer."""
        if why := self._core.quarantine(self._command):
            self.fail(Failure(FailureCause.MISFIT, ErrorCode.QUARANTINED, why))
            return
        seal = self._seal_of(barrier)
        job = jobs.Run(self._command, seal=seal)
        self._core.start(self._entry, job, partial(self._on_ran, seal))

    def _on_ran(self, seal: jobs.Seal, _entry: SqlEntry, answer: Answer) -> None:
        self._core.clear_suspicion(self._entry, self._command)
        if answer.code and self.kind is not Kind.PREPARE:
            # The handler has returned a value, so nothing was committed.
            self._reply(Status.NO, answer.code, answer.message)
        else:
            self._on_committed(seal, answer)

    def _store(self, barrier: Barrier) -> None:
        seal = self._seal_of(barrier)
        answer = barrier.contents.answer
        self._core.start(self._entry, seal, lambda *_: self._on_committed(seal, answer))

    def _seal_of(self, barrier: Barrier) -> jobs.Seal:
        return jobs.Seal(barrier.row(self._core.next_number()), self._row, commits=True)

    def _on_committed(self, seal: jobs.Seal, answer: Answer) -> None:
        self._core.mark = max(self._core.mark, seal.receipt.number)
        if self.kind is not Kind.PREPARE:
            self._reply(Status.ACK)
        elif answer.code:
            self._reply(Status.NO, answer.code, answer.message)
        else:
            is_replayed = seal.receipt.execution == Stage.COMMITTED
            self._reply(Status.YES, result=answer.result, has_committed=is_replayed)

    def _answer_expired(self) -> None:
        if self.kind is Kind.PREPARE:
            self._reply(Status.NO, ErrorCode.LATE_PREPARE, _ROLLED_BACK)
        else:
            self._reply(Status.ACK)

    def _doubt(self, fact: str) -> None:
        """Have the shard park the order for an operator."""
        message = f"the database of {self._core.service!r} {fact}"
        self._reply(Status.ERROR, ErrorCode.FAILOVER, message)

    def _contradict(self, fact: str) -> None:
        message = (
            f"the database of {self._core.service!r} {fact}. Check its tables, correct them by "
            "hand, and then resolve this step"
        )
        self._reply(Status.NO, ErrorCode.VIOLATION, message)

    def _reply(self, status: Status, code: str = "", message: str = "", **fields: object) -> None:
        self._core.reply(self._work, status, code, message, **fields)
        self.end()


def _terms_of(command: Command) -> DirectTerms:
    assert command.direct is not None
    return command.direct


def _barrier_of(command: Command) -> str:
    return OrderName.decode(_terms_of(command).identity).barrier


def _has_handler(command: Command) -> bool:
    """Whether a commit or rollback runs the app's code. An operator may have done its work."""
    handler = Direct.COMMIT if command.kind is Kind.COMMIT else Direct.UNDO
    return bool(_terms_of(command).handlers & handler) and not command.resolved
