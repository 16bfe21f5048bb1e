"""The state machines of the commit protocol, each as a table.

A transaction has a `TransactionState`, which follows the log, and a `RunState`, which says what
this shard is doing with it. Each of its steps has a `Phase`. A (state, event) pair that is missing
from a table is illegal: `Transaction` raises `InvariantViolation` and changes nothing.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum

from raytx.wire.records import TransactionState


class StateEvent(StrEnum):
    """A durable fact that moves a transaction to its next state."""

    COMMIT_DURABLE = "COMMIT durable"
    ABORT_DURABLE = "ABORT durable"
    ALL_ACKNOWLEDGED = "all acknowledged"


TRANSITIONS: dict[tuple[TransactionState, StateEvent], TransactionState] = {
    (TransactionState.PREPARING, StateEvent.COMMIT_DURABLE): TransactionState.COMMITTING,
    (TransactionState.PREPARING, StateEvent.ABORT_DURABLE): TransactionState.ABORTING,
    (TransactionState.COMMITTING, StateEvent.COMMIT_DURABLE): TransactionState.COMMITTING,
    (TransactionState.COMMITTING, StateEvent.ALL_ACKNOWLEDGED): TransactionState.COMMITTED,
    (TransactionState.ABORTING, StateEvent.ABORT_DURABLE): TransactionState.ABORTING,
    (TransactionState.ABORTING, StateEvent.ALL_ACKNOWLEDGED): TransactionState.ABORTED,
}


class RunState(IntEnum):
    """This shard's activity on a transaction; only a running transaction can be decided."""

    # The Begun record is being appended. The log may still report that the key belongs to another
    # transaction.
    NEW = 0
    # The transaction was submitted to this process, so the process knows which prepares have been
    # sent.
    RUNNING = 1
    # The transaction was restored from the log, and is waiting to be resumed or tried alone.
    QUEUED = 2
    # The transaction is running again, and any of its prepares may have been sent before.
    RESUMED = 3
    # The transaction is undecided and stopped; see `parking`.
    PARKED = 4


class RunEvent(StrEnum):
    BEGIN = "begin"
    QUEUE = "queue"
    RESUME = "resume"
    PARK = "park"
    UNPARK = "unpark"


RUN_TRANSITIONS: dict[tuple[RunState, RunEvent], RunState] = {
    (RunState.NEW, RunEvent.BEGIN): RunState.RUNNING,
    (RunState.NEW, RunEvent.QUEUE): RunState.QUEUED,
    (RunState.QUEUED, RunEvent.RESUME): RunState.RESUMED,
    (RunState.QUEUED, RunEvent.PARK): RunState.PARKED,
    (RunState.RUNNING, RunEvent.PARK): RunState.PARKED,
    (RunState.RESUMED, RunEvent.PARK): RunState.PARKED,
    # A transaction that is no longer parked is queued for its retry or trial.
    (RunState.RESUMED, RunEvent.QUEUE): RunState.QUEUED,
    (RunState.PARKED, RunEvent.UNPARK): RunState.RESUMED,
}


class Trust(IntEnum):
    """Whether the shard runs a transaction's user code: its input model and request builders.

    `Trials` sets SUSPECT after too many crashes, and TRUSTED during and after a trial. A crash
    during the trial leads to QUARANTINED, which is final.
    """

    TRUSTED = 0
    # No user code runs until the transaction is tried alone.
    SUSPECT = 1
    QUARANTINED = 2


class ExecutionState(IntEnum):
    RUNNING = 0
    # The previous execution has given way during a stall, and this one has sent nothing yet.
    SUSPENDED = 1
    # A compensating step or a logged part rests on the locks, so the execution never gives way.
    FROZEN = 2


class ExecutionEvent(StrEnum):
    RESUME = "resume"
    FREEZE = "freeze"
    # A part with SQL steps goes on after its compensating steps, and may wait for locks again.
    THAW = "thaw"


EXECUTION_TRANSITIONS: dict[tuple[ExecutionState, ExecutionEvent], ExecutionState] = {
    (ExecutionState.SUSPENDED, ExecutionEvent.RESUME): ExecutionState.RUNNING,
    (ExecutionState.RUNNING, ExecutionEvent.FREEZE): ExecutionState.FROZEN,
    (ExecutionState.FROZEN, ExecutionEvent.FREEZE): ExecutionState.FROZEN,
    (ExecutionState.FROZEN, ExecutionEvent.THAW): ExecutionState.RUNNING,
}


class Phase(IntEnum):
    """A step's progress through the protocol in this process."""

    # Nothing has been sent.
    WAITING = 0
    # The prepare is sent, and there is no vote yet.
    SENT = 1
    YES = 2
    # The step was refused, has timed out, or is no longer awaited.
    REFUSED = 3
    # The commit, rollback or perform was sent. Before the decision, only abandoned steps get here.
    FINISHING = 4
    # The step is acknowledged, or needs no message.
    DONE = 5


class StepEvent(StrEnum):
    SEND_PREPARE = "send the prepare"
    VOTE_YES = "vote yes"
    FAIL = "fail"
    CHANGE_VOTE = "change its vote"
    SUSPEND = "be suspended"
    SEND_FINISH = "send the commit, rollback or perform"
    ACKNOWLEDGE = "acknowledge"
    SKIP = "skip"


STEP_TRANSITIONS: dict[tuple[Phase, StepEvent], Phase] = {
    (Phase.WAITING, StepEvent.SEND_PREPARE): Phase.SENT,
    # The step timed out before it could be sent, because a pause or a circuit breaker delayed it.
    (Phase.WAITING, StepEvent.FAIL): Phase.REFUSED,
    # The step is a perform, or an earlier process may have prepared it.
    (Phase.WAITING, StepEvent.SEND_FINISH): Phase.FINISHING,
    # The step was never sent, was finished by an earlier process, or was resolved by an operator.
    (Phase.WAITING, StepEvent.SKIP): Phase.DONE,
    (Phase.SENT, StepEvent.VOTE_YES): Phase.YES,
    (Phase.SENT, StepEvent.FAIL): Phase.REFUSED,
    # A stalled locking step waits for the next execution.
    (Phase.SENT, StepEvent.SUSPEND): Phase.WAITING,
    (Phase.SENT, StepEvent.SEND_FINISH): Phase.FINISHING,
    # A locking step has run again, and is now refused. A refusal counts only once its conditions
    # are met, so the step stays SENT until then.
    (Phase.YES, StepEvent.CHANGE_VOTE): Phase.SENT,
    (Phase.YES, StepEvent.SEND_FINISH): Phase.FINISHING,
    (Phase.REFUSED, StepEvent.SEND_FINISH): Phase.FINISHING,
    (Phase.FINISHING, StepEvent.ACKNOWLEDGE): Phase.DONE,
    # An operator has resolved a perform.
    (Phase.FINISHING, StepEvent.SKIP): Phase.DONE,
}
