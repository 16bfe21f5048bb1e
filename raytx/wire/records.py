"""The records of the transaction log.

Records are stored as arrays, so a field is known by its position. To add a field:

1. Append it to its record, with a default that describes the records of earlier releases.
2. If the previous release handles such a record correctly, or the current format is not released
   yet, nothing else is needed.
3. Otherwise append a migration for both SQL engines in `storage/migrations/`, even if no table
   changes, so that earlier releases refuse the data. List new tables in `storage/tables.py` and
   `storage/contents.py`.
4. Number the two new formats in `storage/migrations/formats.py`, and describe them in
   `docs/reference/storage.md`.
5. Add samples of both formats to `tests/release/`, with a script and a test like those in
   `0.11.0-a74f8558/`.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, IntEnum, auto
from hashlib import blake2b

import msgspec
from msgspec.structs import force_setattr, replace

from raytx.errors import ErrorCode
from raytx.retry import RetryPolicy
from raytx.wire import stored_messages
from raytx.wire.batches import BATCH_FLOW
from raytx.wire.direct_steps import NOT_DIRECT
from raytx.wire.messages import ActKind, FlowWait, Parent, Redrive, SubflowCall, Tick, Wire
from raytx.wire.reasons import KEY_WAITS, Reason
from raytx.wire.replacements import Replacement, plain_name
from raytx.wire.step_names import END_OF_SERIES, RESUME, NamedStep, StepKind

RECORD_SCHEMA = 1
# Each wake gives a flow a new deadline, this long after `Woken.at_ms`.
WAKE_DEADLINE_MS = 24 * 3_600_000
# The `wake_ms` of a sleeper that was cancelled, and of one whose event has arrived.
WAKE_CANCELLED = 0
WAKE_SIGNALLED = 1
# The stage under which a deferred transaction sleeps and wakes.
DEFERRED_STAGE = -1
# The step of a Parked record that concerns the whole transaction.
WHOLE_TRANSACTION = ""
# The answer code for a step that the flow stopped waiting for because the step's `gather` had
# failed.
UNANSWERED = ErrorCode.ABANDONED.value
_RUNNING_AGAIN = "the transaction is running again after a fault"


class Decision(IntEnum):
    COMMIT = 0
    ABORT = 1


class TransactionState(IntEnum):
    """The state of a transaction; retry counts, reasons and 'parked' are fields, not states."""

    PREPARING = 0
    COMMITTING = 1
    COMMITTED = 2
    ABORTING = 3
    ABORTED = 4


class LoggedStep(Wire, NamedStep, frozen=True):
    """A logged step of a flow, with enough data to finish the step or to check a replay."""

    name: str
    service: str
    operation: str
    # The fingerprint of the operation and request. It is empty for an after_commit step, and for
    # the locking steps of a decision.
    fingerprint: bytes = b""
    # None means the default policy.
    finish_retry: RetryPolicy | None = None
    # The request as msgpack, stored only for an after_commit step and for a direct step.
    request: bytes = b""
    # The `marks_of` the request's model, from which a replay learns which fields are newer.
    marks: bytes = b""
    # For a direct step, its `Direct` handlers.
    direct: int = NOT_DIRECT
    # For a pivot, whether its answer ends its protection; see `policy/pivots.py`.
    may_abort: bool = False


class Begun(Wire, frozen=True, tag="begun"):
    """Binds a key to a transaction.

    This record is durable before any service stores anything for the transaction.
    """

    transaction: str
    key: str
    # The fingerprint of the flow and input, 16 bytes. It is b"", which matches any fingerprint, if
    # the key was cancelled before it was submitted.
    fingerprint: bytes
    flow: str
    version: int
    input: bytes
    # When the transaction began, in Unix ms by the wall clock.
    began_ms: int
    # The deadline for the decision, in Unix ms by the wall clock.
    deadline_ms: int
    duration_ms: int
    business_key: str = ""
    # The submitter's trace context, stored so that a recovering shard can continue the trace.
    traceparent: str = ""
    # Whether the transaction is a flow, whose steps are listed in its own records rather than in
    # the app's definition.
    is_flow: bool = False
    # A flow's after_abort steps. They are stored so that they can be parked rather than lost if the
    # flow's version is no longer deployed.
    after_abort: tuple[LoggedStep, ...] = ()
    # The names and values of the transaction's labels, sorted by name.
    labels: tuple[tuple[str, str], ...] = ()
    # The step, tick or redrive that started the transaction; None if a client submitted it.
    origin: Parent | Tick | Redrive | None = None
    # If this is not 0, the transaction is delayed: it sleeps until this time, in Unix ms.
    start_ms: int = 0
    # Set for a tick, child, redrive or repeated submit that is in doubt after a loss of commits
    # (see `lost_work`): the earliest time at which it may have run under another id, in Unix ms.
    due_ms: int = 0
    # The flows of the ancestors that cannot have run before that loss, but may have been cancelled.
    doubted_sagas: tuple[str, ...] = ()
    # Set for the child of a `Subflow` step, which is the child's caller; from data format 24 on.
    called_by: SubflowCall | None = None
    # The identity of a caller's transaction; from data format 28 on.
    caller_identity: str = ""
    # Set for a child in doubt whose input is from before the loss, so that a lost run had it too.
    has_logged_input: bool = False
    # Whether it, or work that it starts, may call a provider; from data format 30 on.
    may_reach_providers: bool = False
    # Whether it is undone in reverse order; None before data format 32. A flow repeats this in its
    # first stage.
    reversed_rollback: bool | None = None
    # Whether answers and events advance a flow's `Tx.now`; from data format 32 on. Otherwise only
    # its wakes set that time.
    advances_now: bool = False
    # The flows whose series an ancestor's cancel has ended. The log sets this, from format 32 on.
    cancelled_series: tuple[str, ...] = ()

    @property
    def identity(self) -> str:
        """The text with which the idempotency keys of the transaction's steps begin."""
        cause = self.origin or self.called_by
        return (cause.identity if cause else self.caller_identity) or self.transaction

    @property
    def receipt_identity(self) -> str:
        """The order's name in the receipts that release 0.3.0 wrote; see `receipt_names`."""
        if isinstance(self.origin, Parent) and self.origin.former_identity:
            return self.origin.former_identity
        origin = self.origin and self.origin.identity
        return origin or receipt_prefix(self.key) + self.fingerprint[:16].hex()

    @property
    def is_batch(self) -> bool:
        """Whether this is a batch's own transaction, whose flow is not the app's."""
        return self.flow == BATCH_FLOW

    @property
    def continues_cancelled_series(self) -> bool:
        """Whether the transaction begins as cancelled. A subflow's `undo` must always run."""
        if self.called_by is not None:
            return self.flow in self.cancelled_series and not self.called_by.is_undo
        return isinstance(self.origin, Parent) and self.origin.is_cancelled

    @property
    def redrive_of(self) -> str:
        """The id of the aborted attempt whose key this transaction has taken over, or ""."""
        return self.origin.transaction if isinstance(self.origin, Redrive) else ""

    @property
    def is_resubmitted(self) -> bool:
        """Whether a caller's transaction may repeat a lost one; see `lost_requests`."""
        return self.due_ms > 0 and self.origin is None and self.called_by is None

    @property
    def may_have_new_input(self) -> bool:
        """Whether this is a child whose parent may have given a lost run of it another input."""
        return self.due_ms > 0 and isinstance(self.origin, Parent) and not self.has_logged_input

    @property
    def may_sleep(self) -> bool:
        return self.is_flow or self.start_ms > 0

    @property
    def may_have_stages(self) -> bool:
        return self.is_flow or self.has_no_caller

    @property
    def has_no_caller(self) -> bool:
        """Whether nobody would submit the transaction again: it is started, a tick, or delayed."""
        return self.origin is not None or self.start_ms > 0

    @property
    def is_background(self) -> bool:
        return self.called_by.is_background if self.called_by else self.has_no_caller

    def delay(self) -> Staged:
        """Return stage 0 of a delayed transaction, which the log stores with this record."""
        wait = FlowWait(event="", item="", since_ms=self.began_ms, until_ms=self.start_ms)
        return Staged(
            self.transaction,
            number=0,
            at_ms=self.began_ms,
            answers=[],
            steps=[],
            wait=wait,
            has_branch_contexts=True,
        )


def receipt_prefix(key: str) -> str:
    """Return how the receipts of a caller's key begin, whatever the input was."""
    return blake2b(key.encode(), digest_size=16).hexdigest()


class StepAnswer(Wire, frozen=True):
    """How a step of a flow ended: with its result, or with the code of its failure."""

    step: str
    # The step's result as msgpack.
    result: bytes = b""
    code: str = ""
    message: str = ""
    # Whether this locking step failed without a vote, and is in no entry of its execution.
    is_left_out: bool = False
    # When the function got the answers of this step's stage, in Unix ms by the wall clock. It is 0
    # for a locking step, and unless `Begun.advances_now` is set.
    at_ms: int = 0


class AnsweredStep(Wire, frozen=True):
    step: LoggedStep
    answer: StepAnswer


class Part(Wire, frozen=True):
    """A run of locking steps that has ended. Their services hold the changes."""

    execution: int
    # The app's steps, without the built-in ones.
    steps: list[AnsweredStep]
    # The steps, also of earlier parts, whose changes this part has discarded.
    undone: list[str] = []  # noqa: RUF012
    # For each service, the first step that an open `tx.attempt` or `tx.gather` may still undo.
    # Earlier steps are *settled*. Before data format 16 this is None, and any step may be undone.
    unsettled: tuple[str, ...] | None = None

    @property
    def services(self) -> list[str]:
        """The services at which this part has begun or extended a hold."""
        return [answered.step.service for answered in self.steps if not answered.answer.is_left_out]


NO_PART = Part(0, [])


def resume_step(service: str) -> LoggedStep:
    """Return the step that stands for a flow's hold at a service."""
    return LoggedStep(f"(resume {service})", service, RESUME)


class Staged(Wire, frozen=True, tag="stage"):
    """A stage of a flow, with compensating steps, one wait, or neither.

    This record is durable before any of the stage's steps is sent, before any step that the stage
    abandons is rolled back, and before any service turns the stage's part into a hold.
    """

    transaction: str
    # Stages are numbered from 0.
    number: int
    at_ms: int
    # The answers to the previous stage's steps, in order; empty after a wait.
    answers: list[StepAnswer]
    steps: list[LoggedStep]
    wait: FlowWait | None = None
    # Whether the flow rolls back in reverse order; set only in the function's first stage. The
    # order is stored so that a flow can be cancelled even if its version is no longer deployed.
    reversed_rollback: bool = False
    # Steps of earlier stages that can no longer commit, and are rolled back before the decision.
    abandoned: list[str] = []  # noqa: RUF012
    # Abandoned steps whose rollback has been acknowledged since the previous stage.
    released: list[str] = []  # noqa: RUF012
    # False in data formats 4 and 5, in which the branches of a gather shared one context.
    has_branch_contexts: bool = False
    # The name and item of each event that the flow has received since the previous stage.
    taken: list[tuple[str, str]] = []  # noqa: RUF012
    # The locking steps that end here. A stage with compensating steps ends none.
    part: Part | None = None
    # The failures of the running part, which reruns reused before data format 18.
    left_out: tuple[AnsweredStep, ...] = ()
    # A digest of the running part's answers. A rerun with the same ones must repeat this stage.
    basis: bytes = b""
    replaces: Replacement | None = None
    # For a wait, whether the rollback of an abandoned step is unfinished; see `sleepers_rollbacks`.
    has_rollbacks: bool = False

    @property
    def pivot(self) -> str:
        """The name of the `perform_` step that the flow awaits here, or "". It has no siblings."""
        return self.steps[0].name if self.steps and self.steps[0].kind is StepKind.PIVOT else ""

    @property
    def is_rewind(self) -> bool:
        """Whether the stage's part undoes the parts that it replaces; from data format 22 on."""
        return self.replaces is not None and self.part is not None

    @property
    def only_abandons(self) -> bool:
        """Whether the stage has no steps and no wait, and only abandons steps or ends a part."""
        return not self.steps and self.wait is None


class Woken(Wire, frozen=True, tag="woken"):
    """Ends the wait of a stage. The log sets `by_event` when it stores the record."""

    transaction: str
    stage: int
    at_ms: int
    by_event: bool = False
    # This field is never stored. If it is set, the shard has cached the flow's records, which
    # include this many events, and the log's reply contains only later records.
    known_events: int | None = None


class Signalled(Wire, frozen=True, tag="signalled"):
    """An event for a flow; the first event with a given name and item wins."""

    transaction: str
    event: str
    item: str
    # The event's body as msgpack.
    body: bytes
    sender: str
    at_ms: int
    # The step that sent the event; None if a client sent it.
    origin: Parent | None = None


class Sent(Wire, frozen=True, tag="sent"):
    """Records that a `Tx.start` or `Tx.signal` of a committed flow has taken effect.

    The log stores this record together with the child's Begun or the event. The step therefore
    never takes effect again, even after the target's key has expired.
    """

    transaction: str
    step: str
    # The id of the transaction that was started, joined or signalled.
    target: str
    at_ms: int


class FlowEnd(Wire, frozen=True):
    """The part of a flow that is logged with its decision."""

    # The answers to the steps of the last stage, and to the locking steps.
    answers: list[StepAnswer] = []  # noqa: RUF012
    # The locking steps of the last execution, including built-in steps and those left out.
    locking: list[LoggedStep] = []  # noqa: RUF012
    # The steps after the commit, with their requests.
    performs: list[LoggedStep] = []  # noqa: RUF012
    # The function's return value as msgpack.
    value: bytes = b""
    # The name and item of each event that the flow has received since its last stage.
    taken: list[tuple[str, str]] = []  # noqa: RUF012


class CarriedVotes(Wire, frozen=True):
    """The votes of one entry, which its service has only in memory."""

    service: str
    # The epoch of the service's store when it voted.
    epoch: int
    # The encoded lock rows, by position; none for an abort.
    rows: list[bytes]


class Decided(Wire, frozen=True, tag="decided"):
    """A transaction's decision, which is durable before any caller or participant learns of it."""

    transaction: str
    decision: Decision
    at_ms: int
    code: str = ""
    message: str = ""
    service: str = ""
    step: str = ""
    attempts: int = 0
    # For a commit, the saga's `Saga.outline`. The outline locates the results even if a different
    # definition is deployed later. The field is empty in data formats 1 to 3 as first released.
    outline: str = ""
    # The execution whose lock rows commit, or whose votes led to the abort; otherwise 0.
    execution: int = 0
    # The steps that commit, including locking steps; all other steps are rolled back. It is None if
    # a saga commits all its steps.
    commits: list[str] | None = None
    # For the COMMIT of a delayed saga, only `answers` is set.
    flow: FlowEnd | None = None
    # This field is never stored. The log stores the decision only if each of these transactions has
    # a stored decision of the given execution.
    relies_on: tuple[tuple[str, int], ...] = ()
    # This field is not stored in the record either. The log stores the decision only if none of
    # these services has been replaced, and keeps the rows until they are acknowledged.
    votes: tuple[CarriedVotes, ...] = ()
    # Whether an operator has resolved the work, so that no step commits and providers get no
    # rollback. The decision is COMMIT only if a service's own database had committed the work.
    is_resolved: bool = False
    # For an abort, a `Reason`; None if a release up to 0.8.0 stored the record.
    reason_code: str | None = None

    @property
    def has_results(self) -> bool:
        """Whether the log has the results of this commit. Otherwise only the ledgers have them."""
        return self.flow is not None

    @property
    def reason(self) -> tuple[str, str, str, str] | None:
        """The fields of an abort's `AbortReason`."""
        if self.decision is not Decision.ABORT:
            return None
        return self.code, self.message, self.service, plain_name(self.step)

    @property
    def sealed(self) -> list[str]:
        """The services in whose own databases this decision commits a prepared transaction."""
        steps = self.flow.locking if self.flow and self.decision is Decision.COMMIT else ()
        return [step.service for step in steps if step.kind is StepKind.SEAL]


class Ended(Wire, frozen=True, tag="ended"):
    """Records that every participant has acknowledged the decision. No caller waits for it."""

    transaction: str
    at_ms: int


class Acknowledged(Wire, frozen=True, tag="acknowledged"):
    """Lets the log delete the carried votes of a commit that will not end yet; never stored."""

    transaction: str


class RollingBack(Wire, frozen=True, tag="rolling_back"):
    """Tells the log that a sleeper has an unfinished rollback; never stored."""

    transaction: str


class RolledBack(Wire, frozen=True, tag="rolled_back"):
    """Tells the log that a sleeper's abandoned steps are all rolled back; never stored."""

    transaction: str
    # The stage of the wait.
    stage: int


class Deferral(Wire, frozen=True):
    """The progress of a committed transaction that sleeps until a step can be performed."""

    step: str
    # That step's "service.operation", which names its outlet; see `core.outlets`.
    lane: str
    # The earliest wake, in Unix ms.
    until_ms: int
    # The performs that are done. For a saga, all finished steps are listed, with their results.
    done: list[StepAnswer]


class ParkedKind(Enum):
    """The meaning of a `Parked` record. The first three kinds have a code, and count as parked."""

    PARKED = auto()
    ON_TRIAL = auto()
    RUNNING_AGAIN = auto()
    # For a step that an operator has resolved, this means that the service's ledger now agrees.
    UNPARKED = auto()
    WAITING = auto()
    WAIT_OVER = auto()
    DEFERRED = auto()


class Parked(Wire, frozen=True, tag="parked"):
    """Records a change in whether a step is parked or is waiting on `NotYet`.

    Create instances with the constructors below, and tell them apart by `kind`. The kind is not
    stored, but follows from the fields, whose bytes earlier releases wrote too.
    """

    transaction: str
    # The step's name, or WHOLE_TRANSACTION.
    step: str
    code: str
    message: str
    at_ms: int
    service: str = ""
    is_wait: bool = False
    deferral: Deferral | None = None
    # A `Reason`. Releases up to 0.8.0 wrote neither this field nor the next two.
    reason_code: str | None = None
    # The step whose failure has parked the whole transaction.
    failed_step: str = ""
    # The `STEP@DIGEST` with which an operator can confirm a request; see `served_requests`.
    confirmation: str = ""

    def __post_init__(self) -> None:
        if self.reason_code is None:
            force_setattr(self, "reason_code", stored_messages.reason_in(self.message))
            force_setattr(self, "failed_step", stored_messages.failed_step_in(self.message))
            force_setattr(self, "confirmation", stored_messages.confirmation_in(self.message))

    @classmethod
    def park(
        cls,
        transaction: str,
        step: str,
        at_ms: int,
        *,
        code: str,
        message: str,
        service: str = "",
        failed_step: str = "",
        confirmation: str = "",
        reason_code: str = Reason.OTHER,
    ) -> Parked:
        """Record that the step needs an operator.

        A parked step is retried only slowly, or not at all.
        """
        return cls(
            transaction,
            step,
            str(code),
            message,
            at_ms,
            service,
            reason_code=reason_code,
            failed_step=failed_step,
            confirmation=confirmation,
        )

    @classmethod
    def run_again(cls, transaction: str, at_ms: int) -> Parked:
        """Record a retry after a fault, during which recovery must not apply the old deadline."""
        return cls(
            transaction,
            WHOLE_TRANSACTION,
            ErrorCode.FLOW_FAILED.value,
            _RUNNING_AGAIN,
            at_ms,
            reason_code=Reason.RUNNING_AGAIN,
        )

    @classmethod
    def unpark(cls, transaction: str, step: str, at_ms: int) -> Parked:
        return cls(transaction, step, code="", message="", at_ms=at_ms, reason_code=Reason.OTHER)

    @classmethod
    def wait(
        cls,
        transaction: str,
        step: str,
        since_ms: int,
        *,
        reason: str,
        service: str,
        reason_code: Reason = Reason.OTHER,
    ) -> Parked:
        """Record that the step has been waiting since the given time, usually on `NotYet`."""
        return cls(
            transaction,
            step,
            code="",
            message=reason,
            at_ms=since_ms,
            service=service,
            is_wait=True,
            reason_code=reason_code,
        )

    @classmethod
    def end_wait(cls, transaction: str, step: str, at_ms: int) -> Parked:
        return cls(
            transaction,
            step,
            code="",
            message="",
            at_ms=at_ms,
            is_wait=True,
            reason_code=Reason.OTHER,
        )

    @classmethod
    def defer(
        cls, transaction: str, at_ms: int, deferral: Deferral, reason: str, service: str
    ) -> Parked:
        """Record that the whole transaction leaves memory. The record outlasts the wake."""
        return cls(
            transaction,
            WHOLE_TRANSACTION,
            code="",
            message=reason,
            at_ms=at_ms,
            service=service,
            is_wait=True,
            deferral=deferral,
            reason_code=Reason.OTHER,
        )

    @property
    def kind(self) -> ParkedKind:
        if self.deferral is not None:
            return ParkedKind.DEFERRED
        if self.is_wait:
            return ParkedKind.WAITING if self.message else ParkedKind.WAIT_OVER
        if self.code == ErrorCode.SUSPECT:
            return ParkedKind.ON_TRIAL
        if self.code == ErrorCode.FLOW_FAILED and self.reason_code == Reason.RUNNING_AGAIN:
            return ParkedKind.RUNNING_AGAIN
        return ParkedKind.PARKED if self.code else ParkedKind.UNPARKED

    @property
    def event(self) -> str:
        """A human-readable description of what happened to the step."""
        if self.code == ErrorCode.CALL_UNDER_WAY:
            return "call under way"
        return "parked" if self.code else self.kind.name.lower().replace("_", " ")


class CancelledKey(Wire, frozen=True, tag="cancelled_key"):
    """Records the cancellation of an unused key, and binds the key to an aborted transaction."""

    transaction: str
    key: str
    at_ms: int


class Resolved(Wire, frozen=True, tag="resolved"):
    """An operator's statement that a parked step is done and should count as acknowledged."""

    transaction: str
    step: str
    # The outcome that the operator asserts. The log stores the record only if its own decision
    # matches.
    decision: Decision
    who: str
    reason: str
    at_ms: int
    # Whether the service's ledger has yet to agree with the resolution. This is false for a
    # perform, which holds nothing.
    awaited: bool = True
    # Whether a stage has abandoned the step, which is thus rolled back whatever the decision will
    # be. The step need not be parked then, and `decision` is ABORT.
    is_abandoned: bool = False
    # See `Act.attempt`.
    attempt: int = 0


# The service of each call, and the text that follows the identity in its reference.
type RecordedCalls = tuple[tuple[str, str], ...]


class Act(Wire, frozen=True, tag="act"):
    """An operator's action with its time and reason, logged before the action is performed."""

    # The transaction's id; empty if the action paused or resumed a flow or service.
    transaction: str
    kind: ActKind
    who: str
    reason: str
    at_ms: int
    step: str = ""
    flow: str = ""
    service: str = ""
    # The schedule whose missed ticks were released (RESUME) or dropped (CANCEL).
    schedule: str = ""
    # The version to which `flow` was pinned.
    version: int = 0
    # Set by the log for a retry: the time of the latest loss of commits, in Unix ms.
    loss_ms: int = 0
    # For a retry, all steps that providers served in the lost period; None if it does not say.
    served: tuple[str, ...] | None = None
    # For a redrive, the id of the new attempt.
    redriven_as: str = ""
    # The attempt of `step` that the operator has looked up; see `provider_keys`.
    attempt: int = 0
    # With `served`, the calls that the providers' exports have, whether or not they were paid.
    recorded: RecordedCalls = ()

    @property
    def title(self) -> str:
        """The kind of the action, in words."""
        return self.kind.name.lower().replace("_", " ")


FlowRecord = Staged | Woken | Signalled | Sent
Notice = Acknowledged | RollingBack | RolledBack
Record = Begun | Decided | Notice | Ended | Parked | CancelledKey | Resolved | Act | FlowRecord


class FlowRecords(Wire, frozen=True):
    """A flow's stages, wakes, events and sends, with each kind in log order."""

    stages: list[Staged] = []  # noqa: RUF012
    wakes: list[Woken] = []  # noqa: RUF012
    events: list[Signalled] = []  # noqa: RUF012
    # When the sleeper is due, or its rollbacks are checked, in Unix ms; None while it is awake.
    wake_ms: int | None = None
    sent: list[Sent] = []  # noqa: RUF012

    @property
    def rolls_back_in_reverse(self) -> bool:
        # Stage 0 may be the delay, which precedes the function's first stage.
        return any(stage.reversed_rollback for stage in self.stages[:2])

    @property
    def wait(self) -> FlowWait | None:
        """What the sleeper waits for; None while the flow is awake."""
        return None if self.wake_ms is None else self.stages[-1].wait

    @property
    def due_ms(self) -> int | None:
        """Like `wake_ms`, but ignores the checks of the sleeper's rollbacks."""
        if self.wait is None or self.wake_ms in (WAKE_CANCELLED, WAKE_SIGNALLED):
            return self.wake_ms
        return self.wait.until_ms

    def is_due(self, now_ms: int) -> bool:
        """Whether the sleeper's wait has timed out, or has been ended by an event or a cancel."""
        return self.wait is not None and (self.due_ms or 0) <= now_ms

    @property
    def parts(self) -> list[Part]:
        return [stage.part for stage in self.stages if stage.part is not None]

    @property
    def held_part(self) -> Part:
        """The latest part, whose execution every hold has, or `NO_PART`."""
        return next((stage.part for stage in reversed(self.stages) if stage.part), NO_PART)

    @property
    def holding_services(self) -> list[str]:
        return list(dict.fromkeys(service for part in self.parts for service in part.services))

    def event(self, name: str, item: str) -> Signalled | None:
        # Search backwards, because the event is usually one of the latest.
        for event in reversed(self.events):
            if event.item == item and event.event == name:
                return event
        return None

    def awaited(self, wait: FlowWait) -> Signalled | None:
        """Return the event that ends a wait, if that event has arrived."""
        if not wait.any_of:
            return self.event(wait.event, wait.item) if wait.event else None
        for position in range(wait.seen, len(self.events)):
            one = self.events[position]
            if one.event in wait.any_of:
                # An event that came after the timeout is kept for the flow's next wait.
                return one if one.at_ms <= wait.until_ms else None
        return None

    def taken(self, end: FlowEnd | None = None) -> set[tuple[str, str]]:
        """Return the name and item of each event that the flow is known to have taken."""
        replaced = self.replaced()
        found = {
            name for stage in self.stages if stage.number not in replaced for name in stage.taken
        }
        found.update(end.taken if end else ())
        for wait in (self.stages[wake.stage].wait for wake in self.wakes if wake.by_event):
            if wait is not None and (event := self.awaited(wait)) is not None:
                found.add((event.event, event.item))
        return found

    def replaced(self) -> dict[int, Staged]:
        """The stages that replays skip, by number: each replacement, and those that it replaces."""
        spans = (
            (stage.replaces.first_stage, stage.number) for stage in self.stages if stage.replaces
        )
        return {
            stage.number: stage for first, last in spans for stage in self.stages[first : last + 1]
        }

    def abandoned(self) -> dict[str, bool]:
        """The steps that stages have abandoned, and whether each is known to be rolled back."""
        found: dict[str, bool] = {}
        for stage in self.stages:
            if stage.abandoned or stage.released:
                found |= dict.fromkeys(stage.abandoned, False) | dict.fromkeys(stage.released, True)
        return found

    def extended(self, records: Iterable[FlowRecord]) -> FlowRecords:
        """A copy with later records added."""
        found = FlowRecords(
            [*self.stages], [*self.wakes], [*self.events], self.wake_ms, [*self.sent]
        )
        for record in records:
            if isinstance(record, Staged):
                found.stages.append(record)
            elif isinstance(record, Woken):
                found.wakes.append(record)
            elif isinstance(record, Signalled):
                found.events.append(record)
            else:
                found.sent.append(record)
        return found


class StoredTransaction(Wire, frozen=True):
    """A transaction as it is stored in the log."""

    begun: Begun
    state: TransactionState
    decided: Decided | None = None
    ended_ms: int = 0
    parked: list[Parked] = []  # noqa: RUF012
    # The number of shard crashes since the transaction's last record. Stops and deploys do not
    # count.
    recoveries: int = 0
    # The steps that an operator has resolved but that the service's ledger has not finished yet.
    resolved: list[Resolved] = []  # noqa: RUF012
    # The latest record of each step that waits.
    waits: list[Parked] = []  # noqa: RUF012
    # Whether a failover or restore may have lost the decision. This is set only in the reply to a
    # `TakeRequest`, a `Woken` or a `Begun`.
    predates_loss: bool = False
    # Set if `begun.is_flow`, and also for a delayed saga until that saga wakes.
    flow: FlowRecords | None = None
    # The log's sequence at the time of reading (see `Position`), set only in the reply to a
    # `LoadRequest`. The stamp is needed because a fenced shard can load decisions that its
    # successor made.
    stamp: int = 0
    # Set in the log's replies if a lost run may have got further, even if an operator has retried.
    retried_after_loss: bool = False
    # When a delayed saga woke, in Unix ms; 0 for any other transaction.
    woken_ms: int = 0
    # Whether the decision predates a restore, so that the steps after it may have run long ago.
    may_be_performed: bool = False
    # The highest `Act.loss_ms` of an open transaction.
    checked_loss_ms: int = 0
    # The `Act.served` that is in force for an open transaction.
    served: tuple[str, ...] | None = None
    # The stages with which a saga without a caller has replaced steps. A flow's are in `flow`.
    replacements: list[Staged] = []  # noqa: RUF012
    # Set in the log's replies: when the earliest loss that is still open was noticed, in Unix ms.
    loss_ms: int = 0
    # Set in the log's replies if the flow's wait must not time out; see `lost_requests`.
    may_lack_event: bool = False
    # Set in the log's replies to how early a lost run may have passed all waits so far, or 0.
    lost_run_ms: int = 0
    # The flows of the CANCEL_SERIES actions on an open transaction.
    series_marks: tuple[str, ...] = ()
    # The latest `Act.recorded` of an open transaction.
    recorded: RecordedCalls = ()

    @property
    def cancelled_series(self) -> tuple[str, ...]:
        """The flows that neither this open transaction nor its descendants may start."""
        has_event = self.flow is not None and self.flow.event(END_OF_SERIES, "") is not None
        own = (self.begun.flow,) if has_event else ()
        return (*self.begun.cancelled_series, *self.series_marks, *own)

    @property
    def forgotten_rollbacks(self) -> list[Parked]:
        """The waits of the rollbacks whose keys were found forgotten before the flow's decision."""
        return [wait for wait in self.waits if wait.reason_code in KEY_WAITS]

    @property
    def direct_steps(self) -> list[LoggedStep]:
        stages = self.flow.stages if self.flow else ()
        return [step for stage in stages for step in stage.steps if step.direct]

    @property
    def sleeper(self) -> FlowRecords | None:
        """The records of a flow that waits, or of a delayed transaction; None once it is awake."""
        return self.flow if self.flow is not None and self.flow.wake_ms is not None else None

    @property
    def deferral(self) -> Deferral | None:
        """The latest deferral of an open transaction, which may have woken since."""
        return (
            next((parked.deferral for parked in self.waits if parked.deferral), None)
            if self.waits
            else None
        )

    @property
    def sent_steps(self) -> list[str]:
        """The starts and signals that have taken effect."""
        return [sent.step for sent in self.flow.sent] if self.flow else []

    def has_abandoned(self, step: str) -> bool:
        stages = self.flow.stages if self.flow else self.replacements
        return any(step in stage.abandoned for stage in stages)

    def is_resolved(self, step: str) -> bool:
        return any(resolution.step == step for resolution in self.resolved)

    def with_records(self, records: FlowRecords) -> StoredTransaction:
        """Return a copy with these records. A saga that is awake keeps only a summary of them."""
        if self.deferral is not None:
            # The row in the table of sleepers is not that of a wait.
            records = msgspec.structs.replace(records, wake_ms=None)
        if self.begun.is_flow or records.wake_ms is not None:
            return msgspec.structs.replace(self, flow=records)
        woken_ms = records.wakes[-1].at_ms if records.wakes else 0
        stages = [stage for stage in records.stages if stage.replaces]
        return msgspec.structs.replace(self, flow=None, woken_ms=woken_ms, replacements=stages)


def encode(value: Wire) -> bytes:
    return _ENCODER.encode(value)


_ENCODER = msgspec.msgpack.Encoder()


def with_act(stored: StoredTransaction, act: Act) -> StoredTransaction:
    """Apply an operator's action. A plain retry keeps an earlier finding about the same loss."""
    if act.kind is ActKind.CANCEL_SERIES:
        return replace(stored, series_marks=(*stored.series_marks, act.flow))
    # A statement about one step's forgotten key is no answer about a loss.
    if act.kind is not ActKind.RETRY or act.step:
        return stored
    keeps_finding = act.served is None and act.loss_ms <= stored.checked_loss_ms
    return replace(
        stored,
        checked_loss_ms=max(stored.checked_loss_ms, act.loss_ms),
        served=stored.served if keeps_finding else act.served,
        recorded=act.recorded or stored.recorded,
    )
