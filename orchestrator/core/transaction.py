"""The state of the open transactions in a shard's memory, and what follows from it.

`TRANSITIONS` is the state machine of a transaction, `StepProgress` has the progress of one step,
and `Execution` that of the locking steps. `OpenTransactions` finds a transaction by id or key, and
`Timers` by its due time. The functions say which message a step gets next, whether it can be
prepared, and what its request is.
"""

from __future__ import annotations

import heapq
from collections import Counter
from enum import IntEnum, StrEnum
from itertools import filterfalse
from typing import Any, NamedTuple

import msgspec

from raytx.orchestrator.core.circuit_breaker import Breaker
from raytx.orchestrator.core.counters import Histogram
from raytx.orchestrator.core.effects import ReplyTo, Subscriber
from raytx.orchestrator.core.flow_progress import UNLOGGED, FlowProgress, StagedStep
from raytx.orchestrator.core.ids import partition_of
from raytx.orchestrator.core.messages import (
    Kind,
    LockWait,
    OutcomeMessage,
    OutcomeStatus,
    StepResult,
)
from raytx.orchestrator.core.records import WAKE_DEADLINE_MS, Begun, Decided, Decision, State
from raytx.orchestrator.core.retry import RetryBudget
from raytx.orchestrator.core.saga import (
    AbortReason,
    BuilderError,
    Context,
    RollbackOrder,
    Saga,
    Step,
    decode_plain,
)
from raytx.orchestrator.errors import DefiniteError, InvariantViolation
from raytx.orchestrator.limits import REQUEST_BYTES_MAX
from raytx.orchestrator.user_code import ContextMaker, fresh_context

NEVER_MS = 1 << 62
# Timers are kept in buckets of this length, so that setting one costs a dictionary write
BUCKET_MS = 20
# So many parked or waiting transactions count as one open transaction at admission
PARKED_PER_SLOT = 8
# The step of a Parked record that concerns the whole transaction
WHOLE_TRANSACTION = ""


class Event(StrEnum):
    """What moves a transaction to its next state; each is a fact that is already durable."""

    COMMIT_DURABLE = "COMMIT durable"
    ABORT_DURABLE = "ABORT durable"
    ALL_ACKNOWLEDGED = "all acknowledged"


TRANSITIONS: dict[tuple[State, Event], State] = {
    (State.PREPARING, Event.COMMIT_DURABLE): State.COMMITTING,
    (State.PREPARING, Event.ABORT_DURABLE): State.ABORTING,
    (State.COMMITTING, Event.COMMIT_DURABLE): State.COMMITTING,
    (State.COMMITTING, Event.ALL_ACKNOWLEDGED): State.COMMITTED,
    (State.ABORTING, Event.ABORT_DURABLE): State.ABORTING,
    (State.ABORTING, Event.ALL_ACKNOWLEDGED): State.ABORTED,
}


class Stage(IntEnum):
    """How far this shard has taken a transaction on.

    One that is submitted here goes from NEW to RUNNING, and one that comes from the log from QUEUED
    to RESUMED. A decision is proposed only in RUNNING and RESUMED.
    """

    # Its Begun is on the way to the log, which may bind the key to another transaction
    NEW = 0
    RUNNING = 1
    # Restored after a restart, and waiting for its turn or its trial
    QUEUED = 2
    RESUMED = 3
    # Parked until an operator retries or cancels it: its decision may be lost, or it is a flow that
    # has slept and has met a fault in the app's code
    HELD = 4


class Trust(IntEnum):
    """Whether the shard runs a transaction's user code: its input model and request builders.

    `Recovery` sets SUSPECT after too many crashes, and TRUSTED for the duration of a trial and
    after it. A crash during the trial makes it QUARANTINED, which is final.
    """

    TRUSTED = 0
    # The code waits until the transaction is tried alone
    SUSPECT = 1
    QUARANTINED = 2


class Phase(IntEnum):
    # This process has sent nothing for it
    WAITING = 0
    # Prepare sent, no vote yet
    SENT = 1
    YES = 2
    # Refused, or abandoned by its flow
    REFUSED = 3
    # The rollback of an execution that restarts is sent
    RELEASING = 4
    # Commit, rollback or perform sent; before the decision, only for an abandoned step
    FINISHING = 5
    # Acknowledged
    DONE = 6


# Bound once, since these are needed for every message: see `two_phase_commit`
_PREPARING, _WAITING, _VOTED, _DONE = State.PREPARING, Phase.WAITING, Phase.YES, Phase.DONE
_PREPARE, _ABORT, _COMMITTED = Kind.PREPARE, Decision.ABORT, OutcomeStatus.COMMITTED
_QUEUED, _FINISHING = Stage.QUEUED, Phase.FINISHING
# By decision
_EVENTS = (Event.COMMIT_DURABLE, Event.ABORT_DURABLE)


class Transaction(msgspec.Struct, eq=False):
    """One open transaction.

    Invariants: `state` changes only through `move`. `deciding` is set from the moment a Decided
    record leaves until the log has answered, and no other decision is proposed meanwhile. No
    prepare is sent in the stage NEW.
    """

    begun: Begun
    # None: this version of the saga is not in the deployed app
    saga: Saga | None
    epoch: int
    # Set for a flow, whose `steps` grow with its stages
    flow: FlowProgress | None = None
    # None until it has anything to do with locks
    execution: Execution | None = None
    id: str = ""
    # Of the id, and so of the key
    partition: int = 0
    # The validated model, for the request builders
    input: Any = None
    state: State = State.PREPARING
    stage: Stage = Stage.NEW
    trust: Trust = Trust.TRUSTED
    # Other systems may have acted on a decision that the log has lost: only an operator may abort
    # it. Any other abort stays in `deciding` without being sent, and the stage becomes HELD
    decision_may_be_lost: bool = False
    decided: Decided | None = None
    deciding: Decided | None = None
    # The log has its Ended record; it may still be open to collect results or for a ledger
    ended: bool = False
    # On the shard's clock
    deadline_ms: int = 0
    armed_ms: int = NEVER_MS
    cancelled: bool = False
    # False: `is_parked` is certainly false, and is not computed
    may_be_parked: bool = False
    callers: list[ReplyTo] = []
    # Those that came before Begun was durable: the key may turn out to be another transaction's
    subscribers: list[Subscriber] = []
    steps: dict[str, StepProgress] = {}
    # The results that request builders have needed so far, decoded, by step
    results: dict[str, Any] = {}
    # Whether `plan_finish` has run; recovery runs it at once for a stored decision
    is_finish_planned: bool = False
    # Steps of a saga that have not voted yes
    votes_missing: int = 0
    # Steps to be performed after the decision that have not been sent
    performs_waiting: int = 0
    # Steps that have not been acknowledged
    unfinished: int = 0
    # Steps whose commit or rollback has not been acknowledged
    unapplied: int = 0
    # Until then, the outcome waits for those steps; on the shard's clock
    apply_until_ms: int = 0
    # Steps that an operator resolved and whose ledgers do not agree yet
    unsettled: int = 0
    # Their names, where the saga is not deployed and `steps` is empty
    resolved_steps: frozenset[str] = frozenset()
    # By step: see `waiting`
    waits: dict[str, Wait] = {}

    def __post_init__(self) -> None:
        self.id = self.begun.transaction
        self.partition = partition_of(self.id)
        saga = self.saga
        if saga is None:
            self.may_be_parked = True
        if self.flow is not None:
            self.steps = _logged_progress(self.flow) if self.flow.records.stages else {}
        elif saga is not None:
            self.steps = {step.name: StepProgress(step) for step in saga.commit_steps}
            self.votes_missing = self.unapplied = len(saga.prepares)
            self.performs_waiting = len(saga.performs)
            self.unfinished = len(saga.commit_steps)

    def __repr__(self) -> str:
        return f"Transaction({self.id}, {self.begun.saga}, {self.state.name})"

    def move(self, event: Event) -> None:
        """Move to the next state, as `TRANSITIONS` says.

        Raises:
            InvariantViolation: there is no such transition; the state is unchanged.
        """
        following = TRANSITIONS.get((self.state, event))
        if following is None:
            raise InvariantViolation(
                f"{self!r}: {event.value} is not possible in {self.state.name}"
            )
        self.state = following

    def start_over(self) -> None:
        """Forget all votes and attempts of an undecided transaction, as a restart does."""
        self.stage, self.deciding, self.results = Stage.RESUMED, None, {}
        self.__post_init__()

    def stop_preparing(self) -> None:
        """Stop the timers of all prepares, their waits for locks, and a flow's function."""
        for progress in self.steps.values():
            # The rollback of an abandoned step goes on
            if progress.phase is not _FINISHING:
                progress.due_ms = progress.timeout_ms = NEVER_MS
        if self.execution is not None:
            self.execution.waiters.clear()
        if self.flow is not None:
            self.flow.stop()

    def plan_finish(self, decided: Decided) -> None:
        """Bring `steps` to those that the decision has to finish; a saga's commit changes none."""
        if self.is_finish_planned:
            return
        self.is_finish_planned = True
        added: list[Step | StagedStep] = []
        if decided.decision is _ABORT:
            self.steps = {name: p for name, p in self.steps.items() if not p.step.after_commit}
            added += self.saga.abort_performs if self.saga else ()
        if self.flow is not None:
            added += self.flow.finish(decided, () if self.saga else self.begun.after_abort)
        self.steps |= {one.name: StepProgress(one) for one in added if one.name not in self.steps}
        self.unfinished = sum([p.phase is not _DONE for p in self.steps.values()])
        self.performs_waiting = sum(p.step.is_performed for p in self.steps.values())
        self.unapplied = self.unfinished - self.performs_waiting

    def reopen_for_results(self) -> None:
        """Open a transaction that has ended: its commits are sent again to collect the results.

        Nothing is performed or recorded again.
        """
        self.ended = self.may_be_parked = True
        self.unfinished -= self.performs_waiting
        self.performs_waiting = 0

    def resolve(self, progress: StepProgress) -> None:
        """Count a parked step as acknowledged, since an operator resolved it.

        Its commit or rollback is retried until its ledger agrees. A step that is performed holds
        nothing, so it is not sent again.
        """
        progress.resolved = progress.parked = self.may_be_parked = True
        self.unfinished -= 1
        if not progress.step.is_performed:
            self.unsettled += 1
            return
        self.performs_waiting -= progress.phase is Phase.WAITING
        progress.phase, progress.due_ms = Phase.DONE, NEVER_MS

    def may_finish(self, step: str) -> bool:
        """Whether a step of a decided transaction has been sent its commit or rollback.

        If not, another step has to be rolled back before it.
        """
        progress = self.steps.get(step)
        return progress is None or progress.phase in (Phase.FINISHING, Phase.DONE)

    def stage_to_roll_back(self) -> int:
        """The latest stage of a flow with a rollback that is neither acknowledged nor parked."""
        rollbacks = self.flow.rollbacks if self.flow else []
        while rollbacks:
            stage, name = rollbacks[-1]
            if self.steps[name].phase is not _DONE and not self.steps[name].parked:
                return stage
            rollbacks.pop()
        return UNLOGGED

    def lock_wait_of(self, progress: StepProgress) -> LockWait | None:
        waiter = self.execution.waiters.get(progress.step.name) if self.execution else None
        return waiter.lock if waiter else None

    @property
    def execution_number(self) -> int:
        return 0 if self.execution is None else self.execution.number

    @property
    def duration_ms(self) -> int:
        """The time that it has for its decision; each wake of a flow starts it again."""
        return WAKE_DEADLINE_MS if self.flow and self.flow.has_slept else self.begun.duration_ms

    @property
    def expires_ms(self) -> int:
        """When to abort it: at its deadline, or when it has held locks for too long."""
        return min(self.deadline_ms, self.execution.expires_ms if self.execution else NEVER_MS)

    @property
    def recovered(self) -> bool:
        """Whether it comes from the log, so that an earlier process may have sent any prepare."""
        return self.stage >= _QUEUED

    @property
    def is_undefined(self) -> bool:
        """Whether it cannot go on without its saga; a flow's records suffice to finish it."""
        return self.saga is None and (self.flow is None or self.decided is None)

    @property
    def rolls_back_in_reverse(self) -> bool:
        if self.flow is not None:
            return self.flow.rolls_back_in_reverse
        return self.saga is not None and self.saga.rollback_order is RollbackOrder.REVERSED

    @property
    def waits_for_lock(self) -> bool:
        return self.execution is not None and bool(self.execution.waiters)

    @property
    def is_parked(self) -> bool:
        """Whether it waits for an operator, another program version, or a ledger to agree."""
        if self.ended or self.is_undefined or self.stage is Stage.HELD:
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
            return not self.unsettled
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
        return not self.votes_missing or all(
            p.result is not None or p.phase is Phase.DONE or p.parked
            for p in self.steps.values()
            if not p.step.after_commit
        )


class StepProgress(msgspec.Struct, eq=False):
    step: Step | StagedStep
    # Of the step's service; `FlowControl` sets it at the first message
    load: ServiceLoad | None = None
    phase: Phase = Phase.WAITING
    # Of the message under way, or of the next one
    kind: Kind = Kind.PREPARE
    # Likewise; 0 for a compensating step
    execution: int = 0
    attempt: int = 0
    # The newest attempt with an answer that was not final
    answered_attempt: int = 0
    # When the current attempt is retried
    due_ms: int = NEVER_MS
    # When its flow gives up on the prepare
    timeout_ms: int = NEVER_MS
    # Of that message, built once: a retry carries the same bytes
    request: bytes = b""
    # The stored vote
    result: bytes | None = None
    # Of the last transient answer
    error_code: str = ""
    error_message: str = ""
    parked: bool = False
    # An operator says that it is done: it counts as acknowledged before its ledger agrees
    resolved: bool = False
    first_sent_ms: int = 0
    # It counts among the steps that wait for its service: see `FlowControl`
    awaits_service: bool = False
    # It counts among those whose service waits for an external call or a lock
    awaits_outside: bool = False
    # The service reported that it works on this attempt
    working: bool = False
    # External calls that the service has made for it since its last answer
    outside_calls: int = 0
    # Tries before those calls
    earlier_tries: int = 0
    # Its service's latest answer was `NotYet`
    waits: bool = False
    # Attempts that were answered with `NotYet`; they do not count towards `attempts_max`
    polls: int = 0

    @property
    def tries(self) -> int:
        """How often the step was tried; a retry during an external call does not count."""
        return self.earlier_tries + self.outside_calls if self.outside_calls else self.attempt


class Waiter(NamedTuple):
    """The lock that a step waits for, and since when it has waited, in Unix ms."""

    lock: LockWait
    since_ms: int


class Execution(msgspec.Struct, eq=False):
    """The current run of a transaction's locking steps; `Executions` maintains it."""

    number: int
    # It follows a lock conflict, so its reads take exclusive locks
    exclusive: bool = False
    # An older transaction waits for one of its locks
    is_wounded: bool = False
    # By step
    waiters: dict[str, Waiter] = {}
    # Steps of the previous execution whose rollback has not been acknowledged
    releasing: int = 0
    # When it has held locks for too long, on the shard's clock
    expires_ms: int = NEVER_MS
    # A step and a key that it has locked, if an inquiry has named one
    held: tuple[str, str] | None = None


class ServiceLoad:
    """What one shard knows about one service; `FlowControl` maintains it."""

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
        # By step: ms from the first attempt of its prepare to the vote
        self.prepared: dict[str, Histogram] = {}
        # The same for commit, rollback and perform
        self.finished: dict[str, Histogram] = {}
        # Steps that wait for the service itself
        self.waiting = 0
        # Steps whose service waits for an external call or a lock, by operation
        self.awaiting_outside: Counter[str] = Counter()
        self.has_locks = False
        # Moving average of the time to answer a first attempt
        self.answer_ms = 0.0
        self.budget, self.poll_budget = budget, poll_budget
        self.breaker = breaker


class Wait(msgspec.Struct, eq=False):
    """Since when, in Unix ms, and why a step waits, and what the log has of that."""

    since_ms: int
    reason: str = ""
    recorded_reason: str = ""
    # None: it has to be recorded
    recorded_ms: int | None = None


class OpenTransactions:
    """The open transactions of a shard by id and by key, and the epochs of its partitions.

    The length is the number of slots that admission counts. A parked or waiting transaction takes
    an eighth of a slot: it must not keep new transactions out, and memory stays bounded.

    Attributes:
        waiting: ids of the waiting transactions, by saga.
    """

    def __init__(self) -> None:
        self.epochs: dict[int, int] = {}
        self.by_id: dict[str, Transaction] = {}
        self.by_key: dict[str, Transaction] = {}
        self.waiting: dict[str, set[str]] = {}
        # Parked or waiting
        self._idle: set[str] = set()

    def __len__(self) -> int:
        return len(self.by_id) - len(self._idle) + len(self._idle) // PARKED_PER_SLOT

    def add(self, txn: Transaction) -> None:
        self.by_id[txn.id] = self.by_key[txn.begun.key] = txn

    def forget(self, txn: Transaction) -> None:
        self.by_id.pop(txn.id, None)
        if txn.id in self._idle:
            self.update_slot(txn)
        if self.by_key.get(txn.begun.key) is txn:
            del self.by_key[txn.begun.key]

    def update_slot(self, txn: Transaction) -> None:
        """Compute again whether a transaction takes a whole slot or is idle."""
        is_open, saga = txn.id in self.by_id, txn.begun.saga
        is_waiting = is_open and txn.is_waiting
        if is_waiting or (is_open and txn.is_parked):
            self._idle.add(txn.id)
        else:
            self._idle.discard(txn.id)
        if is_waiting:
            self.waiting.setdefault(saga, set()).add(txn.id)
        elif saga in self.waiting:
            self.waiting[saga].discard(txn.id)
            if not self.waiting[saga]:
                del self.waiting[saga]

    def is_idle(self, transaction: str) -> bool:
        """Whether a transaction is parked or waiting, and so takes only a part of a slot."""
        return transaction in self._idle

    def crowding(self, slots_max: int) -> dict[str, int]:
        """The sagas with most of the waiting transactions, once all of those fill so many slots."""
        counts = {saga: len(waiting) for saga, waiting in self.waiting.items()}
        total = sum(counts.values())
        if total < slots_max * PARKED_PER_SLOT:
            return {}
        return {saga: count for saga, count in counts.items() if count * len(counts) >= total}

    def find(self, key: str, transaction: str) -> Transaction | None:
        """The transaction with this id or, if the id is empty, with this key."""
        return self.by_id.get(transaction) if transaction else self.by_key.get(key)

    def holds(self, transaction: str) -> bool:
        """Whether the shard owns the partition of this transaction id."""
        return partition_of(transaction) in self.epochs


class Timers:
    """Which transaction is due when.

    A timer is never removed before it is due. A transaction may have a few, and the caller of `due`
    skips those that do not apply any more.
    """

    def __init__(self) -> None:
        self._buckets: dict[int, list[str]] = {}
        self._order: list[int] = []

    def arm(self, transaction: str, due_ms: int) -> None:
        """Set a timer, due at the first bucket boundary at or after `due_ms`."""
        number = -(-due_ms // BUCKET_MS)
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = []
            heapq.heappush(self._order, number)
        bucket.append(transaction)

    def due(self, now_ms: int) -> list[str]:
        """Remove and return the transactions that are due, the earliest first."""
        found: list[str] = []
        while self._order and self._order[0] * BUCKET_MS <= now_ms:
            found.extend(self._buckets.pop(heapq.heappop(self._order)))
        return found

    @property
    def next_ms(self) -> int | None:
        """When to call `due` next; None if there is no timer."""
        return self._order[0] * BUCKET_MS if self._order else None


def _logged_progress(flow: FlowProgress) -> dict[str, StepProgress]:
    steps = {step.name: StepProgress(step) for step in flow.logged_steps()}
    for name in flow.records.abandoned().keys() - flow.unreleased.keys():
        steps[name].phase, steps[name].kind = _DONE, Kind.ROLLBACK
    return steps


def durable_event(decision: Decision) -> Event:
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


def build_request(txn: Transaction, step: Step, new_context: ContextMaker = fresh_context) -> bytes:
    """The step's request, from the input and the results of the steps before it.

    Raises:
        BuilderError: the input is unreadable, the builder failed, or the request is too large.
    """
    assert txn.saga is not None
    if txn.input is None:
        # A recovered transaction may have been decided without it
        try:
            txn.input = txn.saga.decode_input(txn.begun.input)
        except DefiniteError as error:
            raise BuilderError(f"cannot read the stored input: {error.message}") from None
    results: dict[str, Any] = {}
    if names := txn.saga.reads[step.name]:
        decoded = txn.results
        for name in filterfalse(decoded.__contains__, names):
            decoded[name] = decode_plain(txn.steps[name].result or b"")
        results = dict(zip(names, map(decoded.__getitem__, names)))  # noqa: B905 - one length
    abort = None
    if step.after_abort and (decided := txn.decided) is not None:
        abort = AbortReason(decided.code, decided.message, decided.service, decided.step)
    request = step.build(Context(txn.id, txn.input, results, abort), new_context)
    if len(request) > REQUEST_BYTES_MAX:
        raise BuilderError(f"made a request of {len(request)} bytes, at most {REQUEST_BYTES_MAX}")
    return request


def is_ready(txn: Transaction, step: Step) -> bool:
    """Whether all steps that this one comes after have voted yes."""
    for name in step.after:  # noqa: SIM110 - runs for every vote; a generator takes twice as long
        if txn.steps[name].phase is not _VOTED:
            return False
    return True


def fate_of(decided: Decided, step: str, *, is_locking: bool) -> Kind:
    """Whether a step that prepares is committed or rolled back.

    A flow's COMMIT names the steps that commit. Lock rows follow the decision's execution instead,
    because the rollback of one step would drop the rows that commit too.
    """
    if decided.decision is _ABORT:
        return Kind.ROLLBACK
    if is_locking or decided.commits is None or step in decided.commits:
        return Kind.COMMIT
    return Kind.ROLLBACK


def pending_kind(progress: StepProgress) -> Kind:
    """The message that a step has been sent and not answered, or gets next."""
    return Kind.PERFORM if progress.step.is_performed else progress.kind


def unknown_results(txn: Transaction, step: Step | StagedStep) -> list[str]:
    """The steps whose results this one reads and that are not known yet."""
    if not step.after:
        return []
    assert txn.saga is not None
    names = []
    # Normally a step's own predecessors were known when it was sent
    for name in txn.saga.ancestors[step.name] if txn.recovered or txn.may_be_parked else step.after:
        progress = txn.steps[name]
        known = progress.phase is _DONE or progress.result is not None
        # The result of a perform that an operator resolved stays unknown
        if progress.step.after_commit:
            known = progress.phase is _DONE and not progress.resolved
        if not known:
            names.append(name)
    return names
