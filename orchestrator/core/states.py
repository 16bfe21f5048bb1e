"""The state machines of the commit protocol, each as a table.

A transaction has a `TransactionState`, which follows the log, and a `RunState`, which says what
this shard is doing with it. Each of its steps has a `Phase`. A pair that a table lacks is
impossible: `Transaction` raises `InvariantViolation` for it, and changes nothing.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum

from raytx.orchestrator.wire.records import TransactionState


class StateEvent(StrEnum):
    """What moves a transaction to its next state; each is a fact that is already durable."""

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
    """What this shard is doing with a transaction; it proposes decisions only while one runs."""

    # Its Begun is on the way to the log, which may bind the key to another transaction
    NEW = 0
    # It was submitted to this process, so every prepare that was ever sent is known
    RUNNING = 1
    # It was restored from the log, and waits for its turn or its trial
    QUEUED = 2
    # It runs, but any of its prepares may have been sent before
    RESUMED = 3
    # It is parked until it is retried or cancelled: its decision may be lost, or it is a flow that
    # has slept and has met a fault in the app's code
    HELD = 4


class RunEvent(StrEnum):
    BEGIN = "begin"
    QUEUE = "queue"
    RESUME = "resume"
    HOLD = "hold"
    RELEASE = "release"


RUN_TRANSITIONS: dict[tuple[RunState, RunEvent], RunState] = {
    (RunState.NEW, RunEvent.BEGIN): RunState.RUNNING,
    (RunState.NEW, RunEvent.QUEUE): RunState.QUEUED,
    (RunState.QUEUED, RunEvent.RESUME): RunState.RESUMED,
    (RunState.QUEUED, RunEvent.HOLD): RunState.HELD,
    (RunState.RESUMED, RunEvent.HOLD): RunState.HELD,
    # It has been released, and waits for its retry or a trial
    (RunState.RESUMED, RunEvent.QUEUE): RunState.QUEUED,
    (RunState.HELD, RunEvent.RELEASE): RunState.RESUMED,
}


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
    """How far this process has taken a step."""

    # Nothing has been sent
    WAITING = 0
    # The prepare is sent, and there is no vote yet
    SENT = 1
    YES = 2
    # It was refused, has timed out, or is no longer awaited
    REFUSED = 3
    # The rollback of an execution that restarts is sent; its acknowledgement replaces the step
    RELEASING = 4
    # The commit, rollback or perform is sent; before the decision, only for an abandoned step
    FINISHING = 5
    # It is acknowledged, or needs no message
    DONE = 6


class StepEvent(StrEnum):
    SEND_PREPARE = "send the prepare"
    VOTE_YES = "vote yes"
    FAIL = "fail"
    RESTART = "restart"
    SEND_FINISH = "send the commit, rollback or perform"
    ACKNOWLEDGE = "acknowledge"
    SKIP = "skip"


STEP_TRANSITIONS: dict[tuple[Phase, StepEvent], Phase] = {
    (Phase.WAITING, StepEvent.SEND_PREPARE): Phase.SENT,
    # Its timeout has passed while it was held back
    (Phase.WAITING, StepEvent.FAIL): Phase.REFUSED,
    # It is a perform, or an earlier process may have prepared it
    (Phase.WAITING, StepEvent.SEND_FINISH): Phase.FINISHING,
    # It was never sent, an earlier process has finished it, or an operator has resolved it
    (Phase.WAITING, StepEvent.SKIP): Phase.DONE,
    (Phase.SENT, StepEvent.VOTE_YES): Phase.YES,
    (Phase.SENT, StepEvent.FAIL): Phase.REFUSED,
    (Phase.SENT, StepEvent.RESTART): Phase.RELEASING,
    (Phase.SENT, StepEvent.SEND_FINISH): Phase.FINISHING,
    (Phase.YES, StepEvent.RESTART): Phase.RELEASING,
    (Phase.YES, StepEvent.SEND_FINISH): Phase.FINISHING,
    (Phase.REFUSED, StepEvent.SEND_FINISH): Phase.FINISHING,
    (Phase.RELEASING, StepEvent.SEND_FINISH): Phase.FINISHING,
    (Phase.FINISHING, StepEvent.ACKNOWLEDGE): Phase.DONE,
    # An operator has resolved a perform
    (Phase.FINISHING, StepEvent.SKIP): Phase.DONE,
}
