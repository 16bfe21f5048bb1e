"""Parks the transactions and steps that need an operator, a deploy or the end of an outage.

This is the only module that writes or clears the log's Parked records with a code. An undecided
transaction is parked as a whole if aborting it would do harm:

- The log may have lost its decision.
- The app's code fails, and the transaction has slept or has no caller.
- A service is unavailable, and the transaction has no caller.
- It has no caller, and has lost a deadlock between holds too often, or cannot rewind.

It then keeps its holds and gives up its locks, until one of the `ENDS` of its code. No deadline
ends a parked transaction. After the decision, single steps are parked instead. They are retried
slowly until they succeed or an operator resolves them, except those with a code in `MANUAL_CODES`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Flag, auto
from typing import Final

from raytx.orchestrator.core.commit.attempts import Attempts
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.locks.locking_steps import Executions
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.states import Phase, RunState
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Fault, Transaction
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.retry import RetryPolicy
from raytx.orchestrator.wire.records import WHOLE_TRANSACTION, Parked, StoredTransaction
from raytx.orchestrator.wire.replacements import plain_name
from raytx.orchestrator.wire.sends import OWN_SERVICE


class End(Flag):
    """What lets a parked transaction continue. An operator's cancel always does."""

    # An operator's retry.
    RETRY = auto()
    # A caller's cancel.
    CANCEL = auto()
    # A restart of the shard, as in a reload, which may have brought a fix.
    RELOAD = auto()
    # The shard's own retries, with `FAULT_RETRY`.
    TIMER = auto()


_BUG: Final = End.RETRY | End.CANCEL | End.RELOAD
ENDS: Final[Mapping[str, End]] = {
    ErrorCode.FAILOVER: End.RETRY,
    ErrorCode.QUARANTINED: End.RETRY | End.CANCEL,
    ErrorCode.FLOW_FAILED: _BUG,
    ErrorCode.REPLAY: _BUG,
    ErrorCode.BUILDER_FAILED: _BUG,
    ErrorCode.INVALID_INPUT: _BUG,
    ErrorCode.FINGERPRINT: _BUG,
    ErrorCode.SERVICE_ERROR: _BUG | End.TIMER,
    ErrorCode.SERVICE_UNAVAILABLE: _BUG | End.TIMER,
    ErrorCode.HELD: _BUG | End.TIMER,
    ErrorCode.UNKNOWN_SAGA: End.CANCEL | End.RELOAD,
    # The end of its trial clears this record; see `quarantine`.
    ErrorCode.SUSPECT: End.CANCEL,
}

# A step that is parked with one of these codes is sent only after an operator's retry.
MANUAL_CODES: Final = (ErrorCode.KEY_ABORTED, ErrorCode.FAILOVER)

# See `park_if_failing`. These attempts take a few seconds.
FAULT_ATTEMPTS = 8
FAULT_RETRY = RetryPolicy(backoff_ms=2_000, backoff_ms_max=60_000)
# The codes of a step that failed without having been refused.
STEP_TIMEOUTS = (ErrorCode.TIMEOUT, ErrorCode.SERVICE_UNAVAILABLE)
# The codes of a step that failed because its service, its provider or its disk was unavailable.
OUTAGES = (ErrorCode.SERVICE_UNAVAILABLE, ErrorCode.UNAVAILABLE, ErrorCode.DISK_FULL)


@dataclass(eq=False)
class Parking:
    """Parks and unparks, in memory and in the log."""

    _call: CoreCall
    _delivery: Delivery
    _open: OpenTransactions
    _attempts: Attempts
    _executions: Executions

    def park(
        self,
        txn: Transaction,
        code: str,
        message: str,
        progress: StepProgress | None = None,
        private: str = "",
    ) -> None:
        """Stop an undecided transaction; `progress` is the step that is to blame, if one is.

        `private` ends the stored message, but is left out of the log line.
        """
        ends = ENDS.get(code, _BUG)
        assert End.RETRY in ends, code
        assert not txn.driver.awaits_stage(txn), "the stage may turn the locks into holds"
        txn.park()
        self._executions.release_idle(txn)
        self._attempts.review_waits(txn)
        self.record(txn, code, clipped(message), progress.step.service if progress else "", private)
        if End.CANCEL in ends:
            txn.note_fault()
        if End.TIMER in ends and txn.fault is not None and (progress or code == ErrorCode.HELD):
            self._retry_later(txn, txn.fault, progress)

    def park_lost_decision(self, txn: Transaction, detail: str = "", private: str = "") -> None:
        lost = "a failover or restore of the database may have lost its decision"
        message = f"{lost}, and other systems may have acted on it{detail}"
        self.park(txn, ErrorCode.FAILOVER, message, private=private)

    def park_performs_of_backup(self, txn: Transaction) -> None:
        """Park the steps after a decision that predates a restore, except starts and signals.

        This concerns only after-commit and after-abort steps. The commits and rollbacks of the
        other steps are sent as usual.
        """
        why = "the step may have run after the backup was taken, and would now run again"
        for progress in txn.steps.values():
            is_external = progress.step.is_performed and progress.step.service != OWN_SERVICE
            if is_external and progress.phase is Phase.WAITING:
                self.park_step(txn, progress, ErrorCode.FAILOVER, why)
                progress.note_error(ErrorCode.FAILOVER)

    def park_undefined(self, txn: Transaction) -> None:
        """Record that the transaction cannot continue until its saga's version is deployed."""
        if txn.knows_steps:
            # A cancel can still finish it, and then clears the record.
            txn.note_fault()
        saga = f"flow {txn.begun.saga!r} version {txn.begun.version}"
        self.record(txn, ErrorCode.UNKNOWN_SAGA, f"{saga} is not in the deployed app")

    def park_for_service(self, txn: Transaction, progress: StepProgress, why: str) -> None:
        """Park a transaction whose step a service's code cannot run."""
        message = f"step {progress.step.name!r} failed at {progress.step.service}: {why}"
        self.park(txn, ErrorCode.SERVICE_ERROR, message, progress)

    def park_for_outage(self, txn: Transaction, progress: StepProgress, message: str) -> None:
        """Park a transaction whose step has not got a vote in time."""
        if progress.error_code == ErrorCode.SERVICE_ERROR:
            self.park_for_service(txn, progress, progress.error_message)
        else:
            self.park(txn, ErrorCode.SERVICE_UNAVAILABLE, message, progress)

    def park_if_failing(self, txn: Transaction, progress: StepProgress) -> bool:
        """Park the transaction if the step's handler keeps raising; return True if parked.

        A step with its own attempt limit is allowed to reach that limit, since a flow may have a
        fallback.
        """
        if progress.error_code != ErrorCode.SERVICE_ERROR:
            return False
        may_park = txn.parks_on_fault or txn.decision_may_be_lost
        if not (may_park and txn.driver.depends_on(txn, progress)):
            return False
        # If the same step fails again during a retry, park at once to release the locks.
        failed = map(plain_name, txn.fault.attempts if txn.fault else ())
        is_again = plain_name(progress.step.name) in failed
        if progress.has_own_limit or progress.failures < (1 if is_again else FAULT_ATTEMPTS):
            return False
        if txn.decision_may_be_lost:
            failure = f"step {progress.step.name!r} keeps failing: {progress.error_message}"
            self.park_lost_decision(txn, f"; the retry did not commit, because {failure}")
        else:
            self.park_for_service(txn, progress, progress.error_message)
        return True

    def unpark(self, txn: Transaction) -> bool:
        """Forget the votes and attempts of a parked transaction; return False if it is not parked.

        The record of a fault stays until `clear_fault`, because recovery would otherwise apply the
        old deadline.
        """
        if txn.run_state is not RunState.PARKED:
            return False
        txn.start_over()
        self._open.update_slot(txn)
        if txn.fault is None:
            self.clear_record(txn)
        return True

    def retry_now(self, txn: Transaction) -> None:
        """Have the next tick retry a transaction that a fault has parked."""
        assert txn.fault is not None
        txn.fault.retry_ms = self._call.now_ms
        self._delivery.arm(txn, txn.fault.retry_ms)

    def clear_fault(self, txn: Transaction) -> None:
        """Clear the record of a fault, once the transaction is decided or about to sleep."""
        if txn.fault is not None:
            txn.clear_fault()
            self.clear_record(txn)

    def record(
        self, txn: Transaction, code: str, message: str, service: str = "", private: str = ""
    ) -> None:
        """Record the whole transaction as parked, without stopping it."""
        self._append(txn, WHOLE_TRANSACTION, code, message + private, service)
        self._delivery.log(txn, "parked", "ERROR", service=service, code=code, message=message)

    def clear_record(self, txn: Transaction) -> None:
        """Clear the record of the whole transaction, but keep a fault recorded while it lasts."""
        at_ms = self._call.wall_ms
        cleared = Parked.unpark(txn.id, WHOLE_TRANSACTION, at_ms)
        self._call.append(cleared if txn.fault is None else Parked.run_again(txn.id, at_ms))

    def park_step(self, txn: Transaction, progress: StepProgress, code: str, message: str) -> None:
        """Park a commit, rollback or perform."""
        step = progress.step
        txn.park_step(progress)
        self._open.update_slot(txn)
        # A step may stay parked for a long time, and must not block new transactions meanwhile.
        progress.stop_awaiting()
        self._append(txn, step.name, code, message, step.service)
        where = {"service": step.service, "step": step.name, "attempt": progress.attempt}
        self._delivery.log(txn, "parked", "ERROR", **where, code=str(code), message=message)

    def unpark_step(self, txn: Transaction, progress: StepProgress) -> None:
        progress.set_parked(parked=False)
        # The log itself unparks a start or signal that takes effect. A step that an operator has
        # just resolved is acknowledged too, and unparking it would erase the resolution.
        if progress.step.service != OWN_SERVICE:
            self._call.append(Parked.unpark(txn.id, progress.step.name, self._call.wall_ms))

    def _retry_later(self, txn: Transaction, fault: Fault, progress: StepProgress | None) -> None:
        fault.retries += 1
        if progress is not None:
            fault.attempts[progress.step.name] = progress.attempt
        pause_ms = FAULT_RETRY.backoff_ms + FAULT_RETRY.delay_ms(fault.retries, txn.id)
        # Each replacement needs one long pause. A retry that has replaced nothing adds none.
        passed_ms = _since_replacement_ms(txn, self._call.wall_ms)
        pause_ms = max(pause_ms, txn.driver.retry_pause_ms(txn) - passed_ms)
        fault.retry_ms = self._call.now_ms + pause_ms
        self._delivery.arm(txn, fault.retry_ms)

    def _append(self, txn: Transaction, step: str, code: str, message: str, service: str) -> None:
        at_ms = self._call.wall_ms
        self._call.append(
            Parked.park(txn.id, step, at_ms, code=code, message=message, service=service)
        )


def _since_replacement_ms(txn: Transaction, wall_ms: int) -> int:
    times_ms = [stage.at_ms for stage in txn.driver.stages_of(txn) if stage.replaces]
    return max(wall_ms - times_ms[-1], 0) if times_ms else 0


def restore_parking(txn: Transaction, stored: StoredTransaction) -> None:
    """Restore a transaction's parked steps, and the fault after which it now runs again."""
    code = parked_code(stored)
    # If the definition was missing, only the deadline of a wake needs the record to stay.
    needs_record = code != ErrorCode.UNKNOWN_SAGA or (txn.woken_ms and txn.saga is not None)
    if End.RELOAD in ENDS.get(code, End(0)) and needs_record:
        txn.note_fault()
    for parked in stored.parked:
        if (progress := txn.steps.get(parked.step)) is not None:
            txn.park_step(progress)
            if parked.code in MANUAL_CODES:
                progress.note_error(parked.code)


def parked_code(stored: StoredTransaction) -> str:
    """Return the code with which the whole transaction is parked, or "" if it is not parked."""
    return next((parked.code for parked in stored.parked if parked.step == WHOLE_TRANSACTION), "")


def may_be_parked_by(txn: Transaction, progress: StepProgress) -> bool:
    return txn.parks_on_fault and txn.driver.depends_on(txn, progress)


def is_parked_by(txn: Transaction, progress: StepProgress, code: str) -> bool:
    """Whether a step that has failed with this code parks its transaction instead of aborting it.

    An outage parks a transaction that has no caller. A step that reaches its own limit parks the
    transaction if the handler raised on the last attempt. It also does so during a retry after a
    fault, because deploying the fix may take the service down. In both cases, the flow first gets
    the `StepError`, and is parked only if it does not catch that.
    """
    if not may_be_parked_by(txn, progress):
        return False
    if txn.has_no_caller and code in OUTAGES:
        return True
    polls_before = txn.fault.attempts.get(progress.step.name, 0) if txn.fault else -1
    is_raising = progress.error_code in (ErrorCode.SERVICE_ERROR, ErrorCode.OVERLOADED)
    return code in STEP_TIMEOUTS and (is_raising or progress.polls <= polls_before)
