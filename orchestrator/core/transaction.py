"""An open transaction in a shard's memory, and the values derived from its state.

Only the methods of `Transaction` change a state, a phase or a counter. They follow the tables in
`states`, and `Transaction.check` verifies the result. The functions below the classes say which
message a step gets next, and whether it can be prepared.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import msgspec

from raytx.orchestrator.core.circuit_breaker import Breaker
from raytx.orchestrator.core.counters import Histogram
from raytx.orchestrator.core.effects import ReplyTo, Subscriber
from raytx.orchestrator.core.flows.progress import FlowProgress, StagedStep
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
from raytx.orchestrator.definitions.saga import RollbackOrder, Saga, Step
from raytx.orchestrator.errors import InvariantViolation
from raytx.orchestrator.retry import RetryBudget
from raytx.orchestrator.wire.ids import partition_of
from raytx.orchestrator.wire.messages import (
    Caution,
    Kind,
    LockWait,
    OutcomeMessage,
    OutcomeStatus,
    StepResult,
)
from raytx.orchestrator.wire.records import (
    WAKE_DEADLINE_MS,
    Begun,
    Decided,
    Decision,
    TransactionState,
)

NEVER_MS = 1 << 62
# Every message needs these enum members, so they are bound for speed; see `two_phase_commit`.
_PREPARING, _WAITING, _VOTED, _DONE = (
    TransactionState.PREPARING,
    Phase.WAITING,
    Phase.YES,
    Phase.DONE,
)
_PREPARE, _ABORT, _COMMITTED = Kind.PREPARE, Decision.ABORT, OutcomeStatus.COMMITTED
_QUEUED, _HELD, _FINISHING = RunState.QUEUED, RunState.HELD, Phase.FINISHING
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
    # Set for a flow, whose `steps` grow with its stages.
    flow: FlowProgress | None = None
    # None until the transaction is involved with locks.
    execution: Execution | None = None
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
    # being sent to the log, and the run state becomes HELD.
    decision_may_be_lost: bool = False
    decided: Decided | None = None
    deciding: Decided | None = None
    # Whether the log has the Ended record. The transaction may stay open to collect results or to
    # wait for a ledger.
    ended: bool = False
    # The deadline, on the shard's clock.
    deadline_ms: int = 0
    armed_ms: int = NEVER_MS
    # When the transaction last woke, in Unix ms; 0 if it has never slept.
    woken_ms: int = 0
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
    # The number of steps whose commit or rollback has not been acknowledged.
    unapplied: int = 0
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
        self._reset_steps()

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
        progress.phase = following
        if before is _WAITING and progress.step.is_performed:
            self.performs_waiting -= 1
        if following is _DONE:
            self.unfinished -= 1
            self.unapplied -= not progress.step.is_performed

    def set_result(self, progress: StepProgress, result: bytes | None) -> None:
        """Store a step's result, or clear it if the result is None."""
        if not progress.step.is_performed:
            self.votes_missing += (result is None) - (progress.result is None)
        progress.result = result

    def add_step(self, step: Step | StagedStep) -> StepProgress:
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

    def remove_step(self, name: str) -> None:
        self._uncount(self.steps.pop(name))

    def start_over(self) -> None:
        """Unpark a held transaction, and forget all its votes and attempts, as a restart does."""
        self.move_run(RunEvent.RELEASE)
        self.deciding, self.results = None, {}
        self._reset_steps()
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
        decided, flow = self.decided, self.flow
        yield decided is None or self.deciding is None, "no proposal remains after the decision"
        yield decided is not None or self.state is _PREPARING, "only a decision changes the state"
        yield self.run_state is not RunState.NEW or not any(phases), "nothing is sent before Begun"
        yield (
            self.run_state is not RunState.HELD or decided is None,
            "a decided transaction is not held",
        )
        yield (
            self.run_state is not RunState.HELD or Phase.SENT not in phases,
            "a held transaction awaits no vote",
        )
        yield self.waits.keys() <= self.steps.keys(), "only its own steps wait"
        has_parked_step = any(progress.parked for progress in self.steps.values())
        yield self.may_be_parked or not has_parked_step, "may_be_parked covers every parked step"
        if decided is not None or self.is_finish_planned:
            return
        finishing = {name for name, one in self.steps.items() if one.phase >= _FINISHING}
        abandoned = flow.records.abandoned() if flow and finishing else {}
        yield finishing <= abandoned.keys(), "only abandoned steps finish before the decision"
        if (execution := self.execution) is not None and self.deciding is None:
            unvoted = sum(not progress.has_voted for progress in execution.sent)
            yield execution.unvoted == unvoted, "unvoted is counted"
            yield not (execution.is_frozen and execution.unsettled), "frozen votes are final"
        if flow is not None and flow.run is not None:
            missing = sum(answer is None for answer in flow.answers.values())
            yield flow.unanswered == missing, "unanswered is counted"

    def _violation(self, problem: str) -> InvariantViolation:
        return InvariantViolation(f"{self!r}: {problem}")

    def _reset_steps(self) -> None:
        saga, flow = self.saga, self.flow
        if flow is None and saga is not None:
            self.steps = {step.name: StepProgress(step) for step in saga.commit_steps}
            self.votes_missing = self.unapplied = len(saga.prepares)
            self.performs_waiting = len(saga.performs)
            self.unfinished = len(saga.commit_steps)
            return
        self.steps = {}
        self.votes_missing = self.performs_waiting = self.unfinished = self.unapplied = 0
        if flow is not None and flow.records.stages:
            for step in flow.logged_steps():
                self.add_step(step)
            for name in flow.records.abandoned().keys() - flow.unreleased.keys():
                self.steps[name].kind = Kind.ROLLBACK
                self.move_step(self.steps[name], StepEvent.SKIP)

    def _uncount(self, progress: StepProgress) -> None:
        votes_missing, performs_waiting, unfinished, unapplied = _counted([progress])
        self.votes_missing -= votes_missing
        self.performs_waiting -= performs_waiting
        self.unfinished -= unfinished
        self.unapplied -= unapplied

    def stop_preparing(self) -> None:
        """Stop the timers and lock waits of all prepares, and close a flow's function."""
        for progress in self.steps.values():
            # The rollback of an abandoned step must continue.
            if progress.phase is not _FINISHING:
                progress.due_ms = progress.timeout_ms = NEVER_MS
        if self.execution is not None:
            self.execution.waiters.clear()
        if self.flow is not None:
            self.flow.stop()

    def plan_finish(self, decided: Decided) -> None:
        """Set `steps` to the steps that the decision must finish.

        Nothing changes if the decision is the COMMIT of a saga that is not a flow.
        """
        if self.is_finish_planned:
            return
        self.is_finish_planned = True
        added: list[Step | StagedStep] = []
        if decided.decision is _ABORT:
            for name in [name for name, one in self.steps.items() if one.step.after_commit]:
                self.remove_step(name)
            added += self.saga.abort_performs if self.saga else ()
        if self.flow is not None:
            added += self.flow.finish(decided, () if self.saga else self.begun.after_abort)
        for step in added:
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
        progress.resolved = progress.parked = self.may_be_parked = True
        if progress.step.is_performed:
            self.move_step(progress, StepEvent.SKIP)
            progress.due_ms = NEVER_MS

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
        if waiter is None and progress.after:
            return LockWait(None, max(progress.after))
        return waiter.lock if waiter else None

    @property
    def is_undecided(self) -> bool:
        """Whether no decision is stored or on its way to the log."""
        return self.deciding is None and self.decided is None

    @property
    def may_prepare(self) -> bool:
        """Whether the transaction is neither parked nor about to be decided."""
        return self.deciding is None and self.run_state is not _HELD

    @property
    def has_no_caller(self) -> bool:
        """Whether a flow or a schedule started the transaction, so that nobody would retry it."""
        return self.begun.origin is not None

    @property
    def parks_on_fault(self) -> bool:
        """Whether a fault in the app's code parks the transaction instead of aborting it."""
        return bool(self.woken_ms or self.begun.origin) and not self.decision_may_be_lost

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
    def duration_ms(self) -> int:
        """The time allowed for reaching a decision; it restarts whenever a flow wakes."""
        return WAKE_DEADLINE_MS if self.flow and self.woken_ms else self.begun.duration_ms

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
        """Whether the transaction is blocked because its saga is not deployed.

        A decided flow is not blocked, because it can be finished from its records.
        """
        return self.saga is None and (self.flow is None or self.decided is None)

    @property
    def rolls_back_in_reverse(self) -> bool:
        if self.flow is not None:
            return self.flow.rolls_back_in_reverse
        return self.saga is not None and self.saga.rollback_order is RollbackOrder.REVERSED

    @property
    def waits_for_lock(self) -> bool:
        execution = self.execution
        return execution is not None and bool(execution.waiters or execution.unsettled)

    @property
    def is_parked(self) -> bool:
        """Whether the transaction waits for an operator, a deploy, or a ledger to agree."""
        if self.ended or self.is_undefined or self.run_state is RunState.HELD:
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
            p.waits or p.parked or p.phase not in (Phase.SENT, Phase.FINISHING)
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
        return not self.unapplied and (self.saga is not None or self.flow is not None)

    @property
    def is_rolled_back(self) -> bool:
        """Whether every rollback of an abort is acknowledged or parked."""
        if not self.may_be_parked:
            return not self.unapplied
        return all(p.phase is _DONE or p.parked or p.step.is_performed for p in self.steps.values())

    @property
    def results_known(self) -> bool:
        """Whether the outcome of a commit can be reported: every result is known or parked."""
        # A flow's results are in its records.
        return (
            not self.votes_missing
            or self.flow is not None
            or all(
                p.result is not None or p.phase is Phase.DONE or p.parked
                for p in self.steps.values()
                if not p.step.after_commit
            )
        )


class StepProgress(msgspec.Struct, eq=False):
    step: Step | StagedStep
    # The load of the step's service. `ServiceLimits` sets it when the first message is sent.
    load: ServiceLoad | None = None
    phase: Phase = Phase.WAITING
    # The kind of the message in flight, or of the next message.
    kind: Kind = Kind.PREPARE
    # The execution of that message; 0 for a compensating step.
    execution: int = 0
    attempt: int = 0
    # The number of the latest attempt that received a non-final answer.
    answered_attempt: int = 0
    # When to retry the current attempt.
    due_ms: int = NEVER_MS
    # When the step's flow gives up on the prepare.
    timeout_ms: int = NEVER_MS
    # The message's request, built once so that every retry carries the same bytes.
    request: bytes = b""
    # The stored vote.
    result: bytes | None = None
    # The error from the last transient reply.
    error_code: str = ""
    error_message: str = ""
    parked: bool = False
    # Whether an operator has resolved the step. A resolved step counts as acknowledged even before
    # the service's ledger agrees.
    resolved: bool = False
    first_sent_ms: int = 0
    # Whether `ServiceLimits` counts the step as waiting for its service.
    awaits_service: bool = False
    # Whether the step is counted as waiting for an external call or a lock.
    awaits_outside: bool = False
    # Whether the service has reported that it is working on this attempt.
    working: bool = False
    # The number of external calls that the service has made for this step since its last reply.
    outside_calls: int = 0
    # The number of tries that were made before the current external calls began.
    earlier_tries: int = 0
    # Whether the service's latest reply was `NotYet`.
    waits: bool = False
    # Attempts that were answered with `NotYet`; they do not count towards `attempts_max`.
    polls: int = 0
    # The remaining fields describe a locking step. `position` is the step's place in its entry.
    position: int = 0
    # Whether the service could not run the step, because an earlier step has not run yet.
    is_out_of_turn: bool = False
    # The ticket of the step's latest vote, and whether the entry had no writes then.
    ticket: int = 0
    is_read_only: bool = False
    # The conditions of that vote that are not met yet: a ticket by transaction.
    after: dict[str, int] = {}
    # The code and message of a refusal that does not count yet.
    refusal: tuple[str, str] | None = None

    @property
    def has_voted(self) -> bool:
        return self.result is not None or self.refusal is not None

    @property
    def tries(self) -> int:
        """How often the step was tried; a retry during an external call does not count."""
        return self.earlier_tries + self.outside_calls if self.outside_calls else self.attempt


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


class ServiceLoad:
    """A shard's measurements of one service's load, maintained by `ServiceLimits`."""

    __slots__ = (
        "answer_ms",
        "awaiting_outside",
        "breaker",
        "budget",
        "finished",
        "has_locks",
        "poll_budget",
        "prepared",
        "waiting",
    )

    def __init__(self, budget: RetryBudget, poll_budget: RetryBudget, breaker: Breaker) -> None:
        # By step: the ms from the first prepare attempt to the vote.
        self.prepared: dict[str, Histogram] = {}
        # By step: ms from the first commit, rollback or perform to its acknowledgement.
        self.finished: dict[str, Histogram] = {}
        # Steps that wait for the service itself.
        self.waiting = 0
        # Steps whose service waits for an external call or a lock, by operation.
        self.awaiting_outside: Counter[str] = Counter()
        self.has_locks = False
        # Moving average of the time to answer a first attempt.
        self.answer_ms = 0.0
        self.budget, self.poll_budget = budget, poll_budget
        self.breaker = breaker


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
            unapplied += progress.phase is not _DONE
    return votes_missing, performs_waiting, unfinished, unapplied


def durable_event(decision: Decision) -> StateEvent:
    return _EVENTS[decision]


def outcome_of(txn: Transaction, number: int) -> OutcomeMessage:
    """The outcome of a decided transaction, as the answer to a client's request `number`."""
    decided = txn.decided
    assert decided is not None
    if decided.decision is _ABORT:
        return OutcomeMessage(
            number,
            txn.id,
            OutcomeStatus.ABORTED,
            [],
            decided.code,
            decided.message,
            decided.service,
            decided.step,
            decided.attempts,
            applied=txn.is_applied,
        )
    if txn.flow is not None:
        return txn.flow.committed(decided, number, applied=txn.is_applied)
    if decided.flow is not None:
        # The COMMIT of a delayed saga has its results.
        logged = [StepResult(answer.step, answer.result) for answer in decided.flow.answers]
        return OutcomeMessage(number, txn.id, _COMMITTED, logged, applied=txn.is_applied)
    results = [
        StepResult(name, p.result)
        for name, p in txn.steps.items()
        if p.result and not p.step.after_commit
    ]
    incomplete = txn.recovered and (
        txn.saga is None or len(results) < (decided.outline or txn.saga.outline).count("@")
    )
    return OutcomeMessage(
        number, txn.id, _COMMITTED, results, incomplete=incomplete, applied=txn.is_applied
    )


def is_ready(txn: Transaction, step: Step) -> bool:
    """Whether all of this step's predecessors have voted yes."""
    for name in step.after:  # noqa: SIM110 - runs for every vote; a generator takes twice as long
        if txn.steps[name].phase is not _VOTED:
            return False
    return True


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


def pending_kind(progress: StepProgress) -> Kind:
    """Return the kind of the step's unanswered message, or of its next message if none is out."""
    return Kind.PERFORM if progress.step.is_performed else progress.kind


def unknown_results(txn: Transaction, step: Step | StagedStep) -> list[str]:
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
