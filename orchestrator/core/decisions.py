"""Proposes a transaction's decision, applies the stored decision, or parks the transaction.

An undecided transaction is held (parked as a whole) if aborting it would do harm. There are three
such cases:

- The log may have lost the transaction's decision.
- The app's code fails, and the transaction has slept or has no caller.
- A service is unavailable, and the transaction has no caller.
"""

from __future__ import annotations

from msgspec.structs import replace

from raytx.orchestrator.core.attempts import Attempts
from raytx.orchestrator.core.chains import rests_on_others
from raytx.orchestrator.core.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.executions import Executions
from raytx.orchestrator.core.finishing import Finishing
from raytx.orchestrator.core.open_transactions import OpenTransactions
from raytx.orchestrator.core.states import Phase, RunEvent, RunState, StepEvent
from raytx.orchestrator.core.transaction import (
    NEVER_MS,
    Fault,
    StepProgress,
    Transaction,
    durable_event,
)
from raytx.orchestrator.errors import ErrorCode, InvariantViolation
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.retry import RetryPolicy
from raytx.orchestrator.wire.records import WHOLE_TRANSACTION, Decided, Decision, FlowEnd, Parked

# See `hold_if_failing`. These attempts take a few seconds.
FAULT_ATTEMPTS = 8
# A parked transaction is retried with exponential backoff.
FAULT_RETRY = RetryPolicy(backoff_ms=2_000, backoff_ms_max=60_000)
# The codes of a step that failed without having been refused.
STEP_TIMEOUTS = (ErrorCode.TIMEOUT, ErrorCode.SERVICE_UNAVAILABLE)
# The codes of a step that failed because its service, its provider or its disk was unavailable.
_OUTAGES = (ErrorCode.SERVICE_UNAVAILABLE, ErrorCode.UNAVAILABLE, ErrorCode.DISK_FULL)
# Enum members are bound to globals for speed; see `two_phase_commit`.
_HELD = RunState.HELD
_ABORT = Decision.ABORT


class Decisions:
    """Moves transactions from the first phase to the second."""

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        open_transactions: OpenTransactions,
        *,
        attempts: Attempts,
        executions: Executions,
        finishing: Finishing,
    ) -> None:
        self._call, self._delivery, self._open = call, delivery, open_transactions
        self._attempts, self._executions, self._finishing = attempts, executions, finishing
        self._service_limits = delivery.service_limits

    def decide(self, txn: Transaction, decided: Decided) -> None:
        """Propose a decision. From now on no prepare is sent, and no execution restarts."""
        txn.deciding = decided
        # A COMMIT has no prepares to stop, because every step has voted and has no timer left.
        if decided.decision is _ABORT:
            txn.stop_preparing()
            if txn.decision_may_be_lost:
                detail = f"; the retry did not commit ({decided.code}: {decided.message})"
                self.hold_lost_decision(txn, detail)
                return
        execution, chains = txn.execution, self._executions.chains
        if execution is None or not execution.is_concluding:
            self._call.append(decided)
            return
        self._call.append(chains.guarded(execution, decided))
        chains.pass_tickets(execution, decided)

    def decide_abort(
        self, txn: Transaction, code: str, message: str, progress: StepProgress | None = None
    ) -> None:
        """Propose ABORT, unless a decision is already stored or on its way to the log.

        `progress` is the step that caused the abort, if one did. If that step got no vote, the
        transaction may be parked instead.
        """
        if txn.deciding is not None or txn.decided is not None:
            return
        if progress and _is_parked_by(txn, progress, code):
            self.hold_for_outage(txn, progress, message)
            return
        step = progress.step if progress else None
        attempts = progress.tries if progress else 0
        self.decide(
            txn,
            Decided(
                txn.id,
                Decision.ABORT,
                self._call.wall_ms,
                str(code),
                message,
                step.service if step else "",
                step.name if step else "",
                attempts,
                flow=_end_of_abort(txn),
            ),
        )

    def on_decided(self, txn: Transaction, decided: Decided) -> None:
        """Apply the stored decision: finish every step, and report the outcome."""
        if txn.decided is not None:
            if txn.decided.decision is not decided.decision:
                raise InvariantViolation(f"{txn!r}: the log returned two different decisions")
            return
        # If this process did not propose the decision, an earlier incarnation has already counted
        # the decision.
        if txn.deciding is not None:
            awake_ms = self._call.wall_ms - (txn.woken_ms or txn.begun.began_ms)
            self._finishing.counts.decide(txn.begun.saga, decided.code, awake_ms)
        txn.deciding = None
        txn.decided = decided
        if txn.execution is not None:
            self._executions.chains.on_decided(txn.execution, decided)
        if txn.run_state is _HELD:
            # The sleeper was cancelled while it was waking.
            txn.move_run(RunEvent.RELEASE)
        txn.move(durable_event(decided.decision))
        if not txn.may_be_parked or not txn.has_parked_finish:
            txn.apply_until_ms = self._call.now_ms + self._finishing.apply_wait_ms
        if decided.decision is _ABORT or txn.flow is not None:
            txn.stop_preparing()
            txn.plan_finish(decided)
        self.clear_fault(txn)
        if decided.decision is _ABORT:
            self._delivery.log(
                txn,
                "aborted",
                "INFO",
                service=decided.service,
                step=decided.step,
                attempt=decided.attempts,
                code=decided.code,
                message=decided.message,
            )
        if txn.waits:
            self._attempts.review_waits(txn)
        self._finishing.finish(txn)

    def on_fault(
        self, txn: Transaction, code: str, message: str, progress: StepProgress | None = None
    ) -> None:
        """Handle a fault in the app's code: abort the transaction, or park it with its holds.

        Parking keeps a bad release from aborting flows that have been running for weeks, or work
        that nobody would submit again.
        """
        if not txn.parks_on_fault:
            self.decide_abort(txn, code, message, progress)
            return
        txn.stop_preparing()
        txn.deadline_ms, txn.fault = NEVER_MS, txn.fault or Fault()
        self._hold(txn, code, message, progress.step.service if progress else "")

    def hold_if_failing(self, txn: Transaction, progress: StepProgress) -> bool:
        """Park the transaction if the step's handler keeps raising; return True if parked.

        A step with its own attempt limit is allowed to reach that limit, since a flow may have a
        fallback.
        """
        is_raising = progress.error_code == ErrorCode.SERVICE_ERROR
        if not (is_raising and txn.parks_on_fault and holds_up(txn, progress)):
            return False
        has_limit = progress.timeout_ms < NEVER_MS or progress.step.prepare_retry.attempts_max
        # If the same step fails again during a retry, park at once to release the locks.
        is_again = txn.fault is not None and progress.step.name in txn.fault.attempts
        if has_limit or progress.attempt - progress.polls < (1 if is_again else FAULT_ATTEMPTS):
            return False
        self.hold_for_service(txn, progress, progress.error_message)
        return True

    def hold_for_service(self, txn: Transaction, progress: StepProgress, why: str) -> None:
        """Park a transaction whose step a service's code cannot run."""
        message = f"step {progress.step.name!r} failed at {progress.step.service}: {why}"
        self._hold_and_retry(txn, progress, ErrorCode.SERVICE_ERROR, message)

    def hold_for_outage(self, txn: Transaction, progress: StepProgress, message: str) -> None:
        """Park a transaction whose step has not got a vote in time."""
        if progress.error_code == ErrorCode.SERVICE_ERROR:
            self.hold_for_service(txn, progress, progress.error_message)
        else:
            self._hold_and_retry(txn, progress, ErrorCode.SERVICE_UNAVAILABLE, message)

    def hold_lost_decision(self, txn: Transaction, detail: str = "") -> None:
        """Park an undecided transaction whose decision the log may have lost."""
        message = clipped(
            "a failover or restore of the database may have lost its decision, and other systems "
            f"may have acted on it{detail}"
        )
        self._hold(txn, ErrorCode.FAILOVER, message)

    def start_over(self, txn: Transaction) -> None:
        """Forget the votes and attempts of a parked transaction, as a restart does."""
        for progress in txn.steps.values():
            self._service_limits.stop_waiting(progress)
        if txn.flow is not None:
            txn.flow.due_ms = 0
        txn.start_over()
        self._open.update_slot(txn)

    def clear_fault(self, txn: Transaction) -> None:
        """Clear the log's mark on a parked transaction once it is decided or about to sleep.

        The mark must stay until then, because recovery would otherwise apply the old deadline.
        """
        if txn.fault is not None:
            txn.fault = None
            self._call.append(Parked.unpark(txn.id, WHOLE_TRANSACTION, self._call.wall_ms))

    def _hold_and_retry(
        self, txn: Transaction, progress: StepProgress, code: str, message: str
    ) -> None:
        self.on_fault(txn, code, clipped(message), progress)
        fault = txn.fault
        assert fault is not None
        fault.retries, fault.attempts[progress.step.name] = fault.retries + 1, progress.attempt
        pause_ms = FAULT_RETRY.backoff_ms + FAULT_RETRY.delay_ms(fault.retries, txn.id)
        fault.retry_ms = self._call.now_ms + pause_ms
        self._delivery.arm(txn, fault.retry_ms)

    def _hold(self, txn: Transaction, code: str, message: str, service: str = "") -> None:
        """Park an undecided transaction until it is retried or cancelled."""
        txn.move_run(RunEvent.HOLD)
        for progress in txn.steps.values():
            progress.waits = False
            if progress.phase is Phase.SENT:
                # The transaction can no longer receive this step's vote.
                txn.move_step(progress, StepEvent.FAIL)
            if progress.awaits_service or progress.awaits_outside:
                self._service_limits.stop_waiting(progress)
        self._executions.release_idle(txn)
        self._attempts.review_waits(txn)
        wall_ms = self._call.wall_ms
        self._call.append(
            Parked.park(
                txn.id, WHOLE_TRANSACTION, wall_ms, code=code, message=message, service=service
            )
        )
        self._delivery.log(txn, "parked", "ERROR", service=service, code=code, message=message)


def _end_of_abort(txn: Transaction) -> FlowEnd | None:
    """Return a flow's data for its ABORT, without results that rest on undecided transactions."""
    if txn.flow is None:
        return None
    end, execution = txn.flow.end_of_abort(), txn.execution
    if execution is None or execution.is_concluding:
        return end
    if not (execution.has_changed or rests_on_others(execution)):
        return end
    locking = {step.name for step in end.locking}
    return replace(end, answers=[one for one in end.answers if one.step not in locking])


def holds_up(txn: Transaction, progress: StepProgress) -> bool:
    """Whether a step keeps its transaction from continuing.

    The rollback of an abandoned step does so only if an unsent step is waiting for it.
    """
    if progress.phase < Phase.FINISHING or txn.flow is None:
        return True
    return any(one and one.phase is Phase.WAITING for one in map(txn.steps.get, txn.flow.answers))


def _is_parked_by(txn: Transaction, progress: StepProgress, code: str) -> bool:
    """Whether a step that has failed with this code parks its transaction instead of aborting it.

    An outage parks a transaction that has no caller. A step that reaches its own limit parks the
    transaction if the handler raised on the last attempt. It also does so during a retry after a
    fault, because deploying the fix may take the service down.
    """
    if not txn.parks_on_fault or not holds_up(txn, progress):
        return False
    if txn.has_no_caller and code in _OUTAGES:
        return True
    polls_before = txn.fault.attempts.get(progress.step.name, 0) if txn.fault else -1
    is_raising = progress.error_code == ErrorCode.SERVICE_ERROR
    return code in STEP_TIMEOUTS and (is_raising or progress.polls <= polls_before)
