"""Handles the replies to prepares, and their absence: passes votes on, retries, or gives up.

A transaction without a caller outlasts its deadline, but is parked after a day of `NotYet`. If its
saga sets `deadline_ms`, a step that is still polling aborts it at that deadline instead.
"""

from __future__ import annotations

from dataclasses import dataclass

from raytx.orchestrator.core.commit.attempts import Attempts
from raytx.orchestrator.core.commit.decisions import Decisions
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.parking import OUTAGES, Parking, may_be_parked_by
from raytx.orchestrator.core.commit.prepares import Prepares
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.locks.locking_steps import (
    STALL_MS_MAX,
    Executions,
    describe_locks,
    describe_wait,
    execution_of,
)
from raytx.orchestrator.core.state.failing_steps import failing_prepares
from raytx.orchestrator.core.state.not_yet import awaits_turn, polls_since_ms
from raytx.orchestrator.core.state.states import Phase, StepEvent
from raytx.orchestrator.core.state.step_progress import NEVER_MS, StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.definitions.saga import DEADLINE_MS_MAX
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.wire.messages import RESUME, Reply, Status
from raytx.orchestrator.wire.records import TransactionState

# Enum members are bound to globals for speed; see `two_phase_commit`.
_PREPARING, _VOTE_YES = TransactionState.PREPARING, StepEvent.VOTE_YES
_YES, REFUSALS = Status.YES, (Status.NO, Status.VIOLATION)


@dataclass(eq=False)
class Votes:
    """Collects the votes of undecided transactions for their drivers."""

    _call: CoreCall
    _delivery: Delivery
    _attempts: Attempts
    _executions: Executions
    _parking: Parking
    _decisions: Decisions
    _prepares: Prepares

    def on_reply(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Handle a reply to the prepare of a compensating step."""
        if txn.state is not _PREPARING or txn.deciding is not None:
            return
        status = reply.status
        if status is _YES:
            self._delivery.service_limits.on_answer(progress, reply.attempt, self._call.now_ms)
            txn.move_step(progress, _VOTE_YES)
            txn.set_result(progress, reply.result)
            progress.stop_timer()
            txn.driver.on_vote(txn, progress)
        elif status in REFUSALS:
            self._delivery.service_limits.on_answer(progress, reply.attempt, self._call.now_ms)
            self._prepares.fail(txn, progress, reply.code or ErrorCode.VIOLATION, reply.message)
        else:
            self.on_transient(txn, progress, reply)

    def on_transient(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        if reply.status is Status.WORKING:
            self._attempts.on_working(txn, progress, reply)
            if awaits_turn(txn, progress):
                self._executions.give_way_if_stalled(txn)
        elif reply.attempt == progress.attempt:
            self._attempts.note_transient(txn, progress, reply)
            self._retry(txn, progress, reply)
            self._executions.give_way_if_stalled(txn)

    def resend(self, txn: Transaction, progress: StepProgress, *, unanswered: bool) -> None:
        is_waiting = not unanswered and (progress.vote.is_out_of_turn or txn.lock_wait_of(progress))
        is_exhausted = progress.step.prepare_retry.exhausted(progress.failures)
        wait = (
            txn.hold_wait_of(progress.step.name) if is_waiting and not progress.has_voted else None
        )
        if wait and wait.runs_out(txn.execution, self._call.now_ms):
            self._prepares.fail(txn, progress, ErrorCode.HELD, wait.refusal.message)
        elif progress.execution and (progress.has_voted or is_waiting):
            self._executions.remind(txn, progress)
        elif (unanswered or progress.working) and is_exhausted:
            self._prepares.fail(
                txn, progress, ErrorCode.SERVICE_UNAVAILABLE, _unavailable(progress)
            )
        elif not (unanswered and progress.execution and self._gives_way(txn, progress)):
            self._delivery.resend(txn, progress, unanswered=unanswered)

    def time_out(self, txn: Transaction, progress: StepProgress) -> None:
        message = f"timed out while {_waited_for(txn, progress)}"
        if progress.error_code:
            message += f"; last: {progress.error_code}: {progress.error_message}"
        self._prepares.fail(txn, progress, ErrorCode.TIMEOUT, clipped(message))

    def on_deadline(self, txn: Transaction) -> None:
        """Abort a transaction whose deadline has passed, or that has held locks for too long.

        A transaction without a caller is given more time or is parked instead, unless it has polled
        on `NotYet` until a deadline that its saga sets explicitly.
        """
        if self._call.now_ms < txn.deadline_ms and _has_only_resumed(txn):
            # These keys were reserved anyway, and the flow gives way if others wait for them.
            execution_of(txn).limit_locks(self._call.now_ms)
            return
        if self._call.now_ms < txn.deadline_ms and self._outlasts_lock_limit(txn):
            return
        # Find the steps that were sent or are delayed.
        pending = [p for p in txn.steps.values() if p.due_ms < NEVER_MS]
        # Blame the timeout on an abandoned step's rollback only if a prepare was waiting for that
        # rollback.
        pending = [p for p in pending if p.phase is not Phase.FINISHING] or pending
        code, message, blamed = _timeout_of(txn, pending, self._call.now_ms)
        is_intended = (
            any(polls_since_ms(txn, p) for p in pending) and txn.saga and txn.saga.has_own_deadline
        )
        if is_intended or not txn.outlasts_trouble:
            self._decisions.decide_abort(txn, code, message, blamed)
        elif blamed is not None and self._is_stuck(txn, pending):
            self._parking.park_for_outage(txn, blamed, message)
        else:
            now_ms = self._call.now_ms
            txn.renew_deadline(now_ms)
            if txn.execution is not None and txn.execution.expires_ms <= now_ms:
                txn.execution.limit_locks(now_ms)

    def _outlasts_lock_limit(self, txn: Transaction) -> bool:
        """Spare a transaction whose locks expire while it awaits its turn; return True if so."""
        limited = next((step for step in txn.steps.values() if awaits_turn(txn, step)), None)
        if limited is None:
            return False
        execution = execution_of(txn)
        # raytx cannot see who waits for the rows of a service's own database.
        if not (execution.is_contested or txn.databases):
            execution.limit_locks(self._call.now_ms)
        elif may_be_parked_by(txn, limited):
            _, message, _ = _timeout_of(txn, [limited], self._call.now_ms)
            self._parking.park_for_outage(txn, limited, message)
        else:
            return False
        return True

    def _is_stuck(self, txn: Transaction, pending: list[StepProgress]) -> bool:
        """Whether a late transaction should give up its slot and its locks by being parked.

        A pause, a wait for a hold, or a day of `NotYet` or of waiting for a turn, is no sign of
        trouble.
        """
        if txn.waits_for_hold or not may_be_parked_by(txn, pending[0]):
            return False
        if txn.execution is not None and txn.execution.expires_ms <= self._call.now_ms:
            return True
        day_ago_ms = self._call.wall_ms - DEADLINE_MS_MAX
        return any(
            since_ms <= day_ago_ms
            if (since_ms := polls_since_ms(txn, progress))
            else progress.step.service not in self._delivery.paused
            and not self._is_queued(txn, progress)
            for progress in pending
        )

    def _is_queued(self, txn: Transaction, progress: StepProgress) -> bool:
        """Whether a step still awaits its turn. In a long queue, its reminders may be postponed."""
        is_recent = self._call.now_ms - progress.first_sent_ms < DEADLINE_MS_MAX
        return is_recent and progress.working and awaits_turn(txn, progress)

    def _gives_way(self, txn: Transaction, progress: StepProgress) -> bool:
        """Give way if others need the locks while a locking step keeps timing out."""
        execution = execution_of(txn)
        if progress.attempt < 2 or not execution.is_needed:  # noqa: PLR2004 - one timeout may be a lost message
            return False
        progress.note_answer()
        progress.note_error(
            progress.error_code or ErrorCode.UNAVAILABLE,
            progress.error_message or "the service does not answer",
        )
        self._delivery.retry_at(txn, progress, progress.step.prepare_retry.attempt_timeout_ms)
        return self._executions.give_way_if_stalled(txn)

    def _is_long_outage(self, txn: Transaction, progress: StepProgress) -> bool:
        """Whether to park a flow that, by giving way, may never reach the limit on its locks."""
        if not (txn.databases and txn.outlasts_trouble and progress.execution):
            return False
        is_long = self._call.now_ms - progress.first_sent_ms >= STALL_MS_MAX
        is_down = progress.error_code in OUTAGES and not progress.has_own_limit
        has_locks = any(other.has_voted for other in execution_of(txn).sent)
        return is_long and is_down and has_locks and may_be_parked_by(txn, progress)

    def _retry(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        policy = progress.step.prepare_retry
        failed = reply.status is not Status.NOT_YET
        progress.note_error(reply.code if failed else "", reply.message)
        self._delivery.log_step(txn, "retry", progress, reply)
        if progress.execution:
            execution_of(txn).end_waits(progress.step.name)
        if failed and policy.exhausted(progress.failures):
            self._prepares.fail(
                txn, progress, ErrorCode.SERVICE_UNAVAILABLE, _unavailable(progress)
            )
        elif self._is_long_outage(txn, progress):
            self._parking.park_for_outage(txn, progress, _unavailable(progress))
        elif not self._parking.park_if_failing(txn, progress):
            delay_ms = policy.delay_ms(progress.attempt, f"{txn.id}/{progress.step.name}")
            self._delivery.retry_at(txn, progress, max(delay_ms, reply.retry_after_ms))


def _has_only_resumed(txn: Transaction) -> bool:
    """Whether a flow has locked nothing but the changes that it was holding."""
    sent = txn.execution.sent if txn.execution else ()
    return {progress.step.operation for progress in sent if progress.has_voted} == {RESUME}


def _timeout_of(
    txn: Transaction, pending: list[StepProgress], now_ms: int
) -> tuple[ErrorCode, str, StepProgress | None]:
    """Explain why a transaction is late, and return the step to blame."""
    if now_ms < txn.deadline_ms:
        why = describe_locks(txn)
    elif failing := next((p for p in pending if p.error_code), None):
        return ErrorCode.SERVICE_UNAVAILABLE, _unavailable(failing), failing
    else:
        why = f"not decided within {txn.duration_ms} ms"
    # No step is pending if the saga is not deployed.
    first = next(filter(txn.lock_wait_of, pending), pending[0] if pending else None)
    waits = f" while {_waited_for(txn, first)}" if first else ""
    cause = f"; it last had to run again because of: {txn.rerun_cause}" if txn.rerun_cause else ""
    if txn.databases and (failing := next(failing_prepares(txn), None)):
        cause = f"; {_unavailable(failing)}"
    return ErrorCode.TIMEOUT, why + waits + cause, first


def _unavailable(progress: StepProgress) -> str:
    step, tries = progress.step, progress.tries
    if progress.error_code:
        last = f"{progress.error_code}: {progress.error_message}"
        return f"step {step.name!r} failed at {step.service}, attempts: {tries}; last: {last}"
    return f"{step.service} did not answer step {step.name!r} after {tries} attempts"


def _waited_for(txn: Transaction, progress: StepProgress) -> str:
    text = f"step {progress.step.name!r} waited for {progress.step.service}"
    if (lock := txn.lock_wait_of(progress)) is not None:
        return f"{text}: {describe_wait(lock)}"
    if awaits_turn(txn, progress):
        return f"{text}, whose provider has a rate limit: allow more time, or submit less at once"
    if calls := progress.outside_calls:
        return f"{text}, which was waiting for an external system (calls: {calls})"
    return f"{text}: {txn.waits[progress.step.name].reason}" if progress.waits else text
