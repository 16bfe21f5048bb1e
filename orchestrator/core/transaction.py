"""An open transaction in a shard's memory, and the values derived from its state.

Only the methods of `Transaction` change a state, a phase or a counter. They follow the tables in
`states`, and `Transaction.check` verifies the result. The functions below the classes say which
message a step gets next, and whether it can be sent.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import msgspec

from raytx.orchestrator.core.driver import Driver
from raytx.orchestrator.core.effects import ReplyTo, Subscriber
from raytx.orchestrator.core.flows.progress import FlowProgress
from raytx.orchestrator.core.states import (
    RUN_TRANSITIONS,
    STEP_TRANSITIONS,
    TRANSITIONS,
    Phase,
    RunEvent,
    RunState,
    StateEvent,
    StepEvent,
    Trust,
)
from raytx.orchestrator.core.step_progress import NEVER_MS, AnyStep, StepProgress
from raytx.orchestrator.definitions.saga import Saga
from raytx.orchestrator.errors import InvariantViolation
from raytx.orchestrator.wire.ids import partition_of
from raytx.orchestrator.wire.messages import Caution, Kind, LockWait, OutcomeMessage, OutcomeStatus
from raytx.orchestrator.wire.records import Begun, Decided, Decision, TransactionState

# Every message needs these enum members, so they are bound for speed; see `two_phase_commit`.
_PREPARING, _WAITING, _DONE = TransactionState.PREPARING, Phase.WAITING, Phase.DONE
_ABORT, _ABORTED = Decision.ABORT, OutcomeStatus.ABORTED
_QUEUED, _PARKED, _FINISHING = RunState.QUEUED, RunState.PARKED, Phase.FINISHING
# Indexed by decision.
_EVENTS = (StateEvent.COMMIT_DURABLE, StateEvent.ABORT_DURABLE)


class Transaction(msgspec.Struct, eq=False):
    """One open transaction.

    `deciding` is set while a Decided record is on its way to the log. No other decision is proposed
    during that time. See `check` for the other invariants.
    """

    begun: Begun
    # None if this version of the saga is not in the deployed app.
    saga: Saga | None
    epoch: int
    driver: Driver[Transaction]
    # The time allowed for reaching a decision, from the beginning or from the latest wake.
    duration_ms: int
    # When the transaction last woke, in Unix ms, and how many waits of its own it has ended.
    woken_ms: int = 0
    wakes: int = 0
    # The state of a flow, which belongs to its driver.
    flow: FlowProgress | None = None
    # None until the transaction is involved with locks.
    execution: Execution | None = None
    # The execution of the latest part that the log has stored; 0 if the flow holds nothing.
    held_execution: int = 0
    id: str = ""
    # The partition of the id, which is also the partition of the key.
    partition: int = 0
    # The validated input model, which is passed to the request builders.
    input: Any = None
    state: TransactionState = TransactionState.PREPARING
    run_state: RunState = RunState.NEW
    trust: Trust = Trust.TRUSTED
    # If true, external systems may have acted on a decision that the log has lost, so only an
    # operator may abort the transaction. An abort from any other source stays in `deciding` without
    # being sent to the log, and the transaction is parked.
    decision_may_be_lost: bool = False
    decided: Decided | None = None
    deciding: Decided | None = None
    # Whether the log has the Ended record. The transaction may stay open to collect results or to
    # wait for a ledger.
    ended: bool = False
    # The deadline, on the shard's clock.
    deadline_ms: int = 0
    armed_ms: int = NEVER_MS
    # Set from a fault that parks the transaction until its decision or next sleep.
    fault: Fault | None = None
    cancelled: bool = False
    # While this is false, `is_parked` is known to be false and need not be computed.
    may_be_parked: bool = False
    callers: list[ReplyTo] = []
    # Callers that arrived before Begun was durable, when the key could still belong to another
    # transaction.
    subscribers: list[Subscriber] = []
    steps: dict[str, StepProgress] = {}
    # The results that request builders have needed so far, decoded, by step.
    results: dict[str, Any] = {}
    # Whether `plan_finish` has run; recovery runs it at once for a stored decision.
    is_finish_planned: bool = False
    # The next four counters are derived from `steps` (see `_counted`), and cached because every
    # message needs them. `votes_missing` counts the preparing steps that have no result yet.
    votes_missing: int = 0
    # The number of performs that have not been sent yet.
    performs_waiting: int = 0
    # The number of steps that have not been acknowledged.
    unfinished: int = 0
    # The number of steps whose commit or rollback has been neither applied nor acknowledged.
    unapplied: int = 0
    # The number of locking steps of a committed transaction that are not acknowledged.
    votes_in_log: int = 0
    # Whether the transaction has begun to run before its Begun record was durable.
    is_early: bool = False
    # Whether serializable services may apply the decision before they make it durable.
    may_skip_sync: bool = False
    # The outcome waits for unapplied steps until this time, on the shard's clock.
    apply_until_ms: int = 0
    # For each step that an operator resolved, whether the service's ledger still disagrees. This is
    # used when `steps` is empty because the saga is not deployed.
    resolved_steps: dict[str, bool] = {}
    # The waits on `NotYet`, by step; see `not_yet`.
    waits: dict[str, Wait] = {}

    def __post_init__(self) -> None:
        self.id = self.begun.transaction
        self.partition = partition_of(self.id)
        if self.saga is None:
            self.may_be_parked = True

    def __repr__(self) -> str:
        return f"Transaction({self.id}, {self.begun.saga}, {self.state.name})"

    def move(self, event: StateEvent) -> None:
        """Move to the next state, as `TRANSITIONS` says."""
        following = TRANSITIONS.get((self.state, event))
        if following is None:
            raise self._violation(f"{event.value} is not possible in {self.state.name}")
        self.state = following

    def move_run(self, event: RunEvent) -> None:
        """Move to the next run state, as `RUN_TRANSITIONS` says."""
        following = RUN_TRANSITIONS.get((self.run_state, event))
        if following is None:
            raise self._violation(
                f"cannot {event.value} the transaction while it is {self.run_state.name}"
            )
        self.run_state = following

    def move_step(self, progress: StepProgress, event: StepEvent) -> None:
        """Move a step to its next phase, as `STEP_TRANSITIONS` says, and update the counters."""
        before = progress.phase
        following = STEP_TRANSITIONS.get((before, event))
        if following is None:
            raise self._violation(
                f"step {progress.step.name!r} cannot {event.value} in {before.name}"
            )
        progress.enter(following)
        if before is _WAITING and progress.step.is_performed:
            self.performs_waiting -= 1
        if following is _DONE:
            self.unfinished -= 1
            self.unapplied -= not (progress.step.is_performed or progress.is_applied)

    def note_applied(self, progress: StepProgress) -> None:
        self.unapplied -= not progress.is_applied
        progress.note_applied()

    def set_result(self, progress: StepProgress, result: bytes | None) -> None:
        """Store a step's result, or clear it if the result is None."""
        if not progress.step.is_performed:
            self.votes_missing += (result is None) - (progress.result is None)
        progress.set_result(result)

    def add_step(self, step: AnyStep) -> StepProgress:
        """Add an unsent step, replacing any earlier step with the same name."""
        if step.name in self.steps:
            self._uncount(self.steps[step.name])
        progress = self.steps[step.name] = StepProgress(step)
        self.unfinished += 1
        if step.is_performed:
            self.performs_waiting += 1
        else:
            self.votes_missing += 1
            self.unapplied += 1
        return progress

    def add_definition(self, saga: Saga) -> None:
        """Add all steps that a saga has if it commits, to a transaction that has none yet."""
        self.steps = {step.name: StepProgress(step) for step in saga.commit_steps}
        self.votes_missing = self.unapplied = len(saga.prepares)
        self.performs_waiting, self.unfinished = len(saga.performs), len(saga.commit_steps)

    def finishing_steps(self) -> set[str]:
        return {name for name, one in self.steps.items() if one.phase >= _FINISHING}

    def remove_step(self, name: str) -> None:
        self._uncount(self.steps.pop(name))

    def start_over(self) -> None:
        """Unpark the transaction, and forget all its votes and attempts, as a restart does."""
        self.move_run(RunEvent.UNPARK)
        for progress in self.steps.values():
            progress.stop_awaiting()
        self.deciding, self.results, self.steps = None, {}, {}
        self.votes_missing = self.performs_waiting = self.unfinished = self.unapplied = 0
        self.driver.reset_steps(self)
        if self.fault is not None:
            self.fault.retry_ms = NEVER_MS

    def check(self) -> None:
        """Raise `InvariantViolation` unless the counters and states agree with the steps.

        The simulator calls this after every event. It is too slow for a running shard.
        """
        counters = self.votes_missing, self.performs_waiting, self.unfinished, self.unapplied
        if counters != (counted := _counted(self.steps.values())):
            raise self._violation(
                f"votes_missing, performs_waiting, unfinished and unapplied are {counters}, but "
                f"the steps give {counted}"
            )
        for holds, invariant in self._invariants():
            if not holds:
                raise self._violation(f"this invariant is broken: {invariant}")

    def _invariants(self) -> Iterator[tuple[bool, str]]:
        phases = [progress.phase for progress in self.steps.values()]
        decided = self.decided
        yield decided is None or self.deciding is None, "no proposal remains after the decision"
        yield decided is not None or self.state is _PREPARING, "only a decision changes the state"
        is_carried = self.is_early and not (
            self.execution and self.execution.caution and self.execution.sent
        )
        yield (
            self.run_state is not RunState.NEW or not any(phases) or is_carried,
            "nothing is stored before Begun",
        )
        yield (
            self.run_state is not RunState.PARKED or decided is None,
            "a decided transaction is not parked",
        )
        yield (
            self.run_state is not RunState.PARKED or Phase.SENT not in phases,
            "a parked transaction awaits no vote",
        )
        yield self.waits.keys() <= self.steps.keys(), "only its own steps wait"
        has_parked_step = any(progress.parked for progress in self.steps.values())
        yield self.may_be_parked or not has_parked_step, "may_be_parked covers every parked step"
        for progress in self.steps.values():
            may_rest = progress.due_ms < NEVER_MS or self._may_rest(progress)
            yield may_rest, "a step without a timer has a reason to wait"
        if decided is not None or self.is_finish_planned:
            return
        if (execution := self.execution) is not None and self.deciding is None:
            unvoted = sum(not progress.has_voted for progress in execution.sent)
            yield execution.unvoted == unvoted, "unvoted is counted"
            yield not (execution.is_frozen and execution.unsettled), "frozen votes are final"
        yield from self.driver.invariants(self)

    def _may_rest(self, progress: StepProgress) -> bool:
        """Whether a step has a reason to be without a timer."""
        if progress.phase is Phase.SENT:
            return progress.has_voted or not self.is_undecided
        # In the other phases, a step waits for other steps or for the decision.
        return progress.phase is not _FINISHING or progress.parked or self.ended

    def _violation(self, problem: str) -> InvariantViolation:
        return InvariantViolation(f"{self!r}: {problem}")

    def _uncount(self, progress: StepProgress) -> None:
        votes_missing, performs_waiting, unfinished, unapplied = _counted([progress])
        self.votes_missing -= votes_missing
        self.performs_waiting -= performs_waiting
        self.unfinished -= unfinished
        self.unapplied -= unapplied

    def stop_preparing(self) -> None:
        """Stop the timers and lock waits of all prepares, and the driver."""
        for progress in self.steps.values():
            # The rollback of an abandoned step must continue.
            if progress.phase is not _FINISHING:
                progress.stop_timers()
        if self.execution is not None:
            self.execution.waiters.clear()
        self.driver.stop(self)

    def plan_finish(self, decided: Decided) -> None:
        """Set `steps` to the steps that the decision must finish."""
        if self.is_finish_planned:
            return
        self.is_finish_planned = True
        added: list[AnyStep] = []
        if decided.decision is _ABORT:
            for name in [name for name, one in self.steps.items() if one.step.after_commit]:
                self.remove_step(name)
            added += self.saga.abort_performs if self.saga else ()
        for step in (*added, *self.driver.unlisted_steps(self, decided)):
            if step.name not in self.steps:
                self.add_step(step)

    def reopen_for_results(self) -> None:
        """Reopen an ended transaction, so that its commits are resent to collect the results.

        Nothing is performed or recorded again.
        """
        self.ended = self.may_be_parked = True
        for progress in self.steps.values():
            if progress.step.is_performed and progress.phase is _WAITING:
                self.move_step(progress, StepEvent.SKIP)

    def resolve(self, progress: StepProgress) -> None:
        """Count a parked step as acknowledged, since an operator resolved it.

        The step's commit or rollback is still retried until the service's ledger agrees with the
        decision. A perform holds nothing, so a resolved perform is not resent.
        """
        progress.resolve()
        self.may_be_parked = True
        if progress.step.is_performed:
            self.move_step(progress, StepEvent.SKIP)
            progress.stop_timer()

    def may_finish(self, step: str) -> bool:
        """Whether a step of a decided transaction has been sent its commit or rollback.

        A step that has not been sent either message is waiting for another step to be rolled back
        first.
        """
        progress = self.steps.get(step)
        return progress is None or progress.phase in (Phase.FINISHING, Phase.DONE)

    def lock_wait_of(self, progress: StepProgress) -> LockWait | None:
        """Return the lock that a step waits for, or else a transaction that its vote rests on."""
        waiter = self.execution.waiters.get(progress.step.name) if self.execution else None
        if waiter is None and progress.vote.after:
            return LockWait(None, max(progress.vote.after))
        return waiter.lock if waiter else None

    @property
    def is_undecided(self) -> bool:
        """Whether no decision is stored or on its way to the log."""
        return self.deciding is None and self.decided is None

    @property
    def is_resolved(self) -> bool:
        return self.decided is not None and self.decided.is_resolved

    @property
    def is_parked_by_loss(self) -> bool:
        return self.decision_may_be_lost and self.run_state is _PARKED

    @property
    def may_prepare(self) -> bool:
        """Whether the transaction is neither parked nor about to be decided."""
        return self.deciding is None and self.run_state is not _PARKED

    @property
    def has_no_caller(self) -> bool:
        return self.begun.has_no_caller

    @property
    def parks_on_fault(self) -> bool:
        """Whether a fault in the app's code parks the transaction instead of aborting it."""
        return bool(self.woken_ms or self.begun.origin) and not self.decision_may_be_lost

    @property
    def outlasts_trouble(self) -> bool:
        """Whether an outage or a deadline parks the transaction too."""
        return self.begun.has_no_caller and not self.decision_may_be_lost

    @property
    def is_finished(self) -> bool:
        """Whether every step is acknowledged or resolved."""
        return not self.unfinished or (
            self.may_be_parked and all(p.phase is _DONE or p.resolved for p in self.steps.values())
        )

    @property
    def is_unsettled(self) -> bool:
        """Whether an operator has resolved a step that is still unfinished in its ledger."""
        return self.may_be_parked and (
            any(self.resolved_steps.values())
            or any(p.resolved and p.phase is not _DONE for p in self.steps.values())
        )

    @property
    def execution_number(self) -> int:
        return 0 if self.execution is None else self.execution.number

    @property
    def expires_ms(self) -> int:
        """The time of the forced abort: the deadline, or earlier if locks are held for too long."""
        return min(self.deadline_ms, self.execution.expires_ms if self.execution else NEVER_MS)

    @property
    def recovered(self) -> bool:
        """Whether the transaction was restored from the log, so any prepare may have been sent."""
        return self.run_state >= _QUEUED

    @property
    def is_undefined(self) -> bool:
        """Whether the transaction is blocked because its saga is not deployed."""
        return self.saga is None and (self.decided is None or not self.driver.knows_steps(self))

    @property
    def waits_for_lock(self) -> bool:
        execution = self.execution
        return execution is not None and bool(execution.waiters or execution.unsettled)

    @property
    def is_parked(self) -> bool:
        """Whether the transaction waits for an operator, a deploy, or a ledger to agree."""
        if self.ended or self.is_undefined or self.run_state is RunState.PARKED:
            return True
        left = [p for p in self.steps.values() if p.phase is not Phase.DONE]
        return (
            self.decided is not None
            and any(p.parked for p in left)
            and all(p.parked or p.phase is Phase.WAITING for p in left)
        )

    @property
    def is_waiting(self) -> bool:
        """Whether a step waits on `NotYet`, and no other step has a message under way."""
        return bool(self.waits) and all(
            p.waits
            or p.parked
            or (p.phase is not _FINISHING and (p.phase is not Phase.SENT or p.has_voted))
            for p in self.steps.values()
        )

    @property
    def has_parked_finish(self) -> bool:
        """Whether a commit or rollback is parked."""
        return any(p.parked and not p.step.is_performed for p in self.steps.values())

    @property
    def is_applied(self) -> bool:
        """Whether every ledger has the commit or rollback of a decided transaction."""
        if self.ended:
            return not self.is_unsettled
        return not self.unapplied and (self.saga is not None or self.driver.knows_steps(self))

    @property
    def is_rolled_back(self) -> bool:
        """Whether every rollback of an abort is applied or parked."""
        if not self.may_be_parked:
            return not self.unapplied
        return all(
            p.phase is _DONE or p.is_applied or p.parked or p.step.is_performed
            for p in self.steps.values()
        )

    def outcome(self, number: int) -> OutcomeMessage:
        """The outcome of a decided transaction, as the answer to a client's request `number`."""
        decided = self.decided
        assert decided is not None
        if decided.decision is not _ABORT:
            return self.driver.committed(self, decided, number)
        why = decided.code, decided.message, decided.service, decided.step, decided.attempts
        return OutcomeMessage(number, self.id, _ABORTED, [], *why, applied=self.is_applied)


class Fault(msgspec.Struct, eq=False):
    """The retries of a transaction that the log records as parked by a fault."""

    # When to retry automatically, on the shard's clock.
    retry_ms: int = NEVER_MS
    retries: int = 0
    # The number of attempts that each failing step had made before the latest retry.
    attempts: dict[str, int] = {}


class AwaitedLock(NamedTuple):
    """The lock that a step is waiting for, and the start of the wait in Unix ms."""

    lock: LockWait
    since_ms: int


class Execution(msgspec.Struct, eq=False):
    """The current run of a transaction's locking steps; `Executions` and `Chains` maintain it."""

    transaction: str
    number: int
    caution: Caution = Caution.NONE
    # How often the transaction has restarted, not counting stalls.
    restarts: int = 0
    # While this step is set, the execution is suspended and has sent nothing.
    stalled: StepProgress | None = None
    # The steps that were failing in an earlier execution, so that their attempts keep counting.
    failed: dict[str, StepProgress] = {}
    # The steps in the order in which they were sent, and the same steps by service.
    sent: list[StepProgress] = []
    entries: dict[str, list[StepProgress]] = {}
    unvoted: int = 0
    # The newest ticket of each entry, and the tickets that the proposed decision has passed.
    tickets: dict[str, int] = {}
    passed: dict[str, int] = {}
    # The steps whose vote is void or has unmet conditions.
    unsettled: dict[StepProgress, None] = {}
    # The executions whose proposed decisions have met conditions of this one.
    relies_on: dict[Execution, None] = {}
    # The steps of other transactions whose conditions name this transaction.
    watchers: list[tuple[Transaction, Execution, StepProgress]] = []
    # Whether the log has stored the decision that this execution proposed.
    is_durable: bool = False
    # Whether a new vote has changed a result that the builders or the flow's function have seen.
    has_changed: bool = False
    # Ends the transaction once the votes are conclusive. `is_concluding` is true while it runs.
    conclusion: Callable[[], None] | None = None
    is_concluding: bool = False
    is_frozen: bool = False
    # The size of the latest carried votes; 0 if the services have stored all votes.
    carried_bytes: int = 0
    has_stalled: bool = False
    # Whether any transaction needs one of this execution's locks, and whether an older one does.
    is_contested: bool = False
    is_wounded: bool = False
    # The lock that each waiting step needs, by step name.
    waiters: dict[str, AwaitedLock] = {}
    # When the execution exceeds the time limit for holding locks, on the shard's clock.
    expires_ms: int = NEVER_MS
    # A (step, key) pair that this execution has locked, if an inquiry has reported one.
    held: tuple[str, str] | None = None


class Wait(msgspec.Struct, eq=False):
    """The start (Unix ms) and reason of a step's wait, and whether the log has recorded it."""

    since_ms: int
    reason: str = ""
    recorded_reason: str = ""
    # None if the wait still has to be recorded.
    recorded_ms: int | None = None
    # Whether the latest `NotYet` came from a provider's circuit breaker, and not from the app.
    is_outage: bool = False


def _counted(steps: Collection[StepProgress]) -> tuple[int, int, int, int]:
    """Recompute `votes_missing`, `performs_waiting`, `unfinished` and `unapplied`."""
    votes_missing = performs_waiting = unfinished = unapplied = 0
    for progress in steps:
        unfinished += progress.phase is not _DONE
        if progress.step.is_performed:
            performs_waiting += progress.phase is _WAITING
        else:
            votes_missing += progress.result is None
            unapplied += progress.phase is not _DONE and not progress.is_applied
    return votes_missing, performs_waiting, unfinished, unapplied


def durable_event(decision: Decision) -> StateEvent:
    return _EVENTS[decision]


def fate_of(decided: Decided, step: str, *, is_locking: bool) -> Kind:
    """Return the decision (commit or rollback) that applies to a preparing step.

    A flow's COMMIT names the steps that commit. Locking steps instead all commit if they belong to
    the decided execution, because rolling back one of them would also drop the lock rows of the
    others.
    """
    if decided.decision is _ABORT:
        return Kind.ROLLBACK
    if is_locking or decided.commits is None or step in decided.commits:
        return Kind.COMMIT
    return Kind.ROLLBACK


def unknown_results(txn: Transaction, step: AnyStep) -> list[str]:
    """Return the steps whose results the given step needs but that are not known yet."""
    if not step.after:
        return []
    assert txn.saga is not None
    names = []
    # Normally only direct predecessors need checking, because a predecessor was sent only after the
    # results of its own predecessors were known.
    for name in txn.saga.ancestors[step.name] if txn.recovered or txn.may_be_parked else step.after:
        progress = txn.steps[name]
        known = progress.phase is _DONE or progress.result is not None
        # The result of a perform that an operator resolved stays unknown.
        if progress.step.after_commit:
            known = progress.phase is _DONE and not progress.resolved
        if not known:
            names.append(name)
    return names
