"""The first phase: handles the replies to prepares, and their absence.

A yes goes to the transaction's driver, which chooses the next step. For anything else, a rule in
`policy` is asked whether to retry, to fail the step, or to abort. `prepares` sends the prepares,
and `locks/locking_votes` takes the votes of locking steps.
"""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from raytx.errors import ErrorCode
from raytx.orchestrator.core.commit import rollback_order
from raytx.orchestrator.core.commit.attempts import Attempts
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.flows import subflow_steps
from raytx.orchestrator.core.locks.held_keys import HeldKeys
from raytx.orchestrator.core.locks.locking_steps import Executions, describe_locks, execution_of
from raytx.orchestrator.core.policy import bugs, deadlines, failures, locks
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.not_yet import awaits_permit
from raytx.orchestrator.core.state.snapshots import (
    first_failing,
    lock_facts,
    order_facts,
    step_facts,
)
from raytx.orchestrator.core.state.states import StepEvent
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Reply, Status
from raytx.wire.records import TransactionState

# Enum members are bound to globals for speed; see `two_phase_commit`.
_PREPARING = TransactionState.PREPARING
_VOTE_YES = StepEvent.VOTE_YES
_YES = Status.YES
REFUSALS = (Status.NO, Status.VIOLATION)


@dataclass(eq=False)
class Votes:
    """Collects the votes of undecided transactions for their drivers."""

    _call: CoreCall
    _delivery: Delivery
    _attempts: Attempts
    _executions: Executions
    _held_keys: HeldKeys

    def on_reply(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Handle a reply to the prepare of a compensating step, such as a card's authorization."""
        # A late vote changes nothing, because an abort rolls back every step that was sent.
        if txn.state is not _PREPARING or txn.deciding is not None:
            return
        status = reply.status
        if status is not _YES:
            self._note_call_end(txn, progress, reply)
        if status is _YES:
            self._delivery.service_limits.on_answer(progress, reply.attempt, self._call.now_ms)
            # The order has committed before, but a restore or failover has made the log forget it.
            if reply.has_committed:
                txn.note_committed_before(progress.step.service)
            txn.move_step(progress, _VOTE_YES)
            txn.set_result(progress, reply.result)
            progress.stop_timer()
            txn.driver.on_vote(txn, progress)
        elif status is Status.NO and subflow_steps.outwaits_breaker(txn, progress, reply):
            # The step waits for an open circuit breaker to close, instead of failing.
            self.on_transient(txn, progress, replace(reply, status=Status.NOT_YET))
        elif status in REFUSALS:
            self._delivery.service_limits.on_answer(progress, reply.attempt, self._call.now_ms)
            progress.note_refusal()
            rollback_order.note_refusal(txn, progress, reply.code)
            # The verdict is `FailStep`, which reaches the driver's `on_failure`.
            verdict = failures.on_refusal(reply.code or ErrorCode.VIOLATION, reply.message)
            self._call.enforce(txn, verdict, progress)
        else:
            self.on_transient(txn, progress, reply)

    def on_transient(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Handle a reply that is no vote: the service is still working, or an attempt failed."""
        if progress.overdue_ms < progress.timeout_ms < NEVER_MS and _shows_missing_vote(reply):
            progress.note_missing_vote()
            if progress.timeout_ms <= self._call.now_ms:
                self.time_out(txn, progress)
                return
            self._delivery.arm(txn, progress.timeout_ms)
        if reply.status is Status.WORKING:
            self._attempts.on_working(txn, progress, reply)
            if awaits_permit(txn, progress):
                self._executions.give_way_if_stalled(txn)
        elif reply.attempt == progress.attempt:
            # Only the latest attempt's error counts, because replies can arrive out of order.
            self._attempts.note_transient(txn, progress, reply)
            self._retry(txn, progress, reply)
            self._executions.give_way_if_stalled(txn)

    def on_queued(self, txn: Transaction, progress: StepProgress) -> None:
        """Handle a locking step that waits for another transaction's lock or connection."""
        self._attempts.on_queued(txn, progress, progress.step.prepare_retry.attempt_timeout_ms)

    def resend(self, txn: Transaction, progress: StepProgress, *, is_unanswered: bool) -> None:
        """Handle the timer of a prepare that has been sent."""
        # A locking step may wait at its service, for a lock or for an earlier step. That is no
        # failure, so its service is only reminded.
        is_waiting = not is_unanswered and (
            progress.vote.is_out_of_order or views.lock_wait(txn, progress)
        )
        if is_waiting and self._held_keys.ends_overdue_wait(txn, progress):
            return
        if progress.is_locking and (progress.has_voted or is_waiting):
            self._executions.remind(txn, progress)
            return
        is_silent = is_unanswered or progress.working
        verdict = failures.on_silence(step_facts(txn, progress)) if is_silent else None
        if verdict:
            self._call.enforce(txn, verdict, progress)
        elif not (is_unanswered and progress.is_locking and self._try_to_give_way(txn, progress)):
            # A locking step that keeps timing out may free its locks for others, instead of being
            # resent.
            self._delivery.resend(txn, progress, is_unanswered=is_unanswered)

    def time_out(self, txn: Transaction, progress: StepProgress) -> None:
        self._call.enforce(txn, failures.on_step_timeout(step_facts(txn, progress)), progress)

    def on_deadline(self, txn: Transaction) -> None:
        """Handle a transaction whose deadline has passed, or that has held locks for too long."""
        paused = self._delivery.paused
        late = deadlines.Lateness(
            order=order_facts(txn, self._call),
            locks=lock_facts(txn),
            steps=[step_facts(txn, progress, paused) for progress in txn.steps.values()],
            waits_for_hold=txn.holds.is_waiting(txn.execution),
            has_only_resumed=txn.execution is not None and txn.execution.has_only_resumed,
            locks_text=describe_locks(txn) if txn.execution else "",
            rerun_cause=txn.trouble.rerun_cause,
            failing=first_failing(txn),
        )
        self._call.enforce(txn, deadlines.on_time_limit(late))

    def _note_call_end(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Only the refusal of a repeat accounts for all the calls of a step."""
        step = progress.step.name
        ends_ms = self._call.now_ms + reply.under_way_ms
        is_later = reply.under_way_ms > 0 and ends_ms > txn.trouble.call_end_ms(step)
        if is_later or reply.code == ErrorCode.KEY_FORGOTTEN:
            txn.trouble.note_call_end(step, ends_ms)

    def _try_to_give_way(self, txn: Transaction, progress: StepProgress) -> bool:
        """Give way if others need the locks while a locking step keeps timing out."""
        if not locks.is_stalled_by_silence(lock_facts(txn), progress.attempt):
            return False
        # From here on, the silence counts as an answer with an error.
        progress.note_answer()
        progress.note_error(
            progress.error_code or ErrorCode.UNAVAILABLE,
            progress.error_message or "the service does not answer",
            is_passing=progress.is_passing_error,
        )
        self._delivery.retry_at(txn, progress, progress.step.prepare_retry.attempt_timeout_ms)
        return self._executions.give_way_if_stalled(txn)

    def _retry(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        is_poll = reply.status is Status.NOT_YET
        has_locking_vote = False
        code = "" if is_poll else reply.code
        progress.note_error(code, reply.message, is_passing=reply.is_passing_error)
        self._delivery.log_step(txn, "retry", progress, reply)
        if progress.is_locking:
            execution = execution_of(txn)
            execution.end_waits(progress.step.name)
            has_locking_vote = any(other.has_voted for other in execution.sent)
        if is_poll:
            subflow_steps.note_report(self._call, txn, progress)
        order = order_facts(txn, self._call)
        step = step_facts(txn, progress)
        verdict = bugs.on_error(order, step, reply) or failures.on_error(
            order,
            step,
            is_poll=is_poll,
            has_locking_vote=has_locking_vote,
            has_timed_sibling=_has_timed_sibling(txn),
            asked_ms=reply.retry_after_ms,
        )
        self._call.enforce(txn, verdict, progress)


def _has_timed_sibling(txn: Transaction) -> bool:
    if txn.flow is None or txn.flow.timeouts is None:
        return False
    return txn.flow.has_failure or any(other.timeout_ms < NEVER_MS for other in txn.steps.values())


def _shows_missing_vote(reply: Reply) -> bool:
    """Whether the service has looked for the step's vote, and has found none."""
    if reply.status is Status.WORKING:
        return reply.calls > 0 or reply.code == ErrorCode.OVERLOADED
    return reply.status is not Status.NOT_SERVING
