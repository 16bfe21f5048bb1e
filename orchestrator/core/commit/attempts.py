"""Handles non-final replies and failed request builders for both phases of the protocol."""

from __future__ import annotations

from raytx.definitions.definition import BuilderError
from raytx.errors import ErrorCode
from raytx.limits import clipped
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.turns import Hurrying
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.load.pacing import Pacer
from raytx.orchestrator.core.policy import after_decision, bugs, deadlines, outages
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.not_yet import (
    note_permit,
    note_queue,
    note_wait,
    polls_since_ms,
    review_waits,
)
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.snapshots import order_facts, step_facts
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import StepProgress, handlers_of
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.retry import REMIND_MS, RETRY_AFTER_MS_MAX
from raytx.wire.messages import Kind, Reply, Status
from raytx.wire.reasons import Reason
from raytx.wire.step_names import AT_TURNS, StepKind

# The longer a backlog is, the less often each of its steps is repeated while it awaits a permit.
BACKLOG_REMINDERS_PER_S = 50
# The advice for these codes must appear, and must go once the call has another outcome.
_KEY_CODES = frozenset((ErrorCode.KEY_FORGOTTEN, ErrorCode.CALL_UNDER_WAY))


class Attempts:
    """Records the result of an attempt that did not finish its step."""

    def __init__(
        self, call: CoreCall, delivery: Delivery, open_transactions: OpenTransactions, pacer: Pacer
    ) -> None:
        self._call = call
        self._delivery = delivery
        self._open = open_transactions
        self._service_limits = delivery.service_limits
        self.hurrying = Hurrying(call, delivery, open_transactions, pacer)

    def note_transient(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        progress.note_transient(is_rejected=reply.is_set_aside)
        if outages.ends_with_outage(reply):
            txn.trouble.note_outage(progress.step.name, progress.kind, progress.attempt)
            service = progress.step.service
            self._delivery.outage_ends.note_failure(txn, service, reply.retry_after_ms)
        if reply.status is Status.NOT_SERVING:
            self._service_limits.on_not_serving(txn.id, progress, reply.code, self._call.now_ms)
            return
        progress.set_waiting(waits=False)
        if reply.is_excused:
            progress.excuse_attempt()
        # A commit or rollback must succeed, so its step is eventually parked if the service keeps
        # answering `NotYet`.
        may_wait = progress.kind in (Kind.PREPARE, Kind.PERFORM) and not progress.parked
        if reply.status is Status.NOT_YET and may_wait:
            self._on_not_yet(txn, progress, reply)
        elif reply.calls and _is_limited_prepare(reply):
            self._extend_deadline(txn, progress, progress.step.prepare_retry.backoff_ms_max)
        self._service_limits.on_transient(progress, self._call.now_ms, outside_call=reply.calls > 0)
        if reply.is_set_aside:
            self._set_aside(txn, progress)
            if reply.kind is Kind.PREPARE:
                note_permit(txn, progress, self._call.wall_ms)

    def on_working(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Record that the service is working on the step.

        The message is resent later only in case the reply gets lost.
        """
        progress.note_working(reply.calls, is_simulated=reply.reason_code == Reason.SIMULATED_DELAY)
        self._service_limits.on_working(progress, self._call.now_ms)
        if reply.is_set_aside:
            self._set_aside(txn, progress)
        step = progress.step
        policy = step.prepare_retry if progress.phase is Phase.SENT else step.finish_retry
        remind_ms = max(policy.attempt_timeout_ms, REMIND_MS)
        if step.kind in AT_TURNS and reply.lock is not None:
            remind_ms = self._await_turn(txn, progress, reply, remind_ms)
        elif progress.is_unattended and _is_limited_prepare(reply):
            remind_ms = self._backlog_reminder_ms(txn, remind_ms)
        # A slow call uses up no further attempts, but the last attempt does time out.
        is_spared = reply.calls and not policy.exhausted(progress.failures)
        if is_spared or reply.is_excused or reply.code == ErrorCode.OVERLOADED:
            progress.excuse_attempt()
        # A step that polls on `NotYet` keeps the reason and the time limit of that wait.
        if _is_limited_prepare(reply) and polls_since_ms(txn, progress) is None:
            note_permit(txn, progress, self._call.wall_ms)
            self._extend_deadline(txn, progress, remind_ms)
        progress.set_queued(is_queued=False)
        if reply.is_queued and reply.kind is Kind.PREPARE:
            self.on_queued(txn, progress, remind_ms)
        self._delivery.retry_at(txn, progress, remind_ms)

    def on_queued(self, txn: Transaction, progress: StepProgress, remind_ms: int) -> None:
        """Record that a prepare waits behind other transactions, which is no outage."""
        progress.set_queued(is_queued=True)
        if views.standing(txn).outwaits_queues:
            self._extend_deadline(txn, progress, remind_ms)

    def on_unfinished(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Handle a reply that does not acknowledge a commit, rollback or perform."""
        if reply.status is Status.VIOLATION and txn.decided is not None:
            # A ledger would give the same answer to a retry.
            progress.stop_timer()
            self._service_limits.on_transient(progress, self._call.now_ms)
            self.meet_obstacle(txn, progress, reply.code or ErrorCode.VIOLATION, reply.message)
            if progress.step_kind is StepKind.SEAL:
                # A database may get its data back, and its service must confirm a resolution.
                self._retry_finish(txn, progress, reply)
        elif reply.status is Status.WORKING:
            self.on_working(txn, progress, reply)
        elif reply.attempt == progress.attempt or _is_direct_refusal(progress, reply):
            self.note_transient(txn, progress, reply)
            self._retry_finish(txn, progress, reply)

    def meet_obstacle(
        self, txn: Transaction, progress: StepProgress, code: str, message: str
    ) -> None:
        """Park a commit, rollback or perform that no retry can help."""
        self._call.enforce(txn, after_decision.on_obstacle(code, message), progress)

    def review_waits(self, txn: Transaction) -> None:
        """Bring the log up to date with the steps that wait on `NotYet`."""
        self._call.effects.records += review_waits(txn, self._call.now_ms, self._call.wall_ms)
        self._open.update_slot(txn)

    def log_builder_error(
        self, txn: Transaction, progress: StepProgress, error: BuilderError
    ) -> str:
        """Log that a step's request could not be built, and return the message."""
        message = clipped(f"step {progress.step.name!r}: its request builder {error}")
        why = {"code": ErrorCode.BUILDER_FAILED, "message": message, "traceback": error.traceback}
        where = {"service": progress.step.service, "step": progress.step.name}
        self._delivery.log(txn, "builder_failed", "ERROR", **where, **why)
        return message

    def _retry_finish(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        # Retries cannot help the rollback of a subflow whose child an operator has resolved.
        needs_operator = progress.kind is Kind.ROLLBACK and reply.code == ErrorCode.FAILOVER
        is_refused = reply.status is Status.NO or needs_operator
        # A pause or an outage may have replaced the code of a call that is under way.
        code = ErrorCode.CALL_UNDER_WAY if progress.is_under_way else progress.error_code
        is_new_code = progress.parked and reply.code != code
        is_own = progress.step_kind is StepKind.SEND
        is_final = is_own and (is_refused or reply.code == ErrorCode.UNKNOWN)
        is_about_key = _is_about_key(reply, code)
        _note_call(txn, progress, reply)
        if is_new_code and txn.decided and (is_final or needs_operator or is_about_key):
            # Park the step afresh, so that the operator sees why its target refuses it now.
            progress.set_parked(parked=False)
            is_refused = True
        progress.note_error(
            reply.code,
            reply.message,
            is_passing=reply.is_passing_error,
            is_rollback_forgotten=reply.reason_code == Reason.FORGOTTEN_ROLLBACK,
        )
        self._delivery.log_step(txn, "retry", progress, reply)
        step = step_facts(txn, progress)
        bug = bugs.on_late_error(order_facts(txn, self._call), step, reply)
        if parking := bug or after_decision.on_error(
            step, self._call.wall_ms, is_refused=is_refused
        ):
            self._call.enforce(txn, parking, progress)
            step = step_facts(txn, progress)
        if retry := after_decision.next_try(txn.id, step, _asked_ms(reply)):
            self._call.enforce(txn, retry, progress)
        else:
            progress.stop_timer()

    def _await_turn(
        self, txn: Transaction, progress: StepProgress, reply: Reply, remind_ms: int
    ) -> int:
        """Note a wait at `Turns`, and return when to repeat the message."""
        assert reply.lock is not None
        note_queue(txn, progress, reply.message, self._call.wall_ms)
        self.hurrying.note_waiter(txn, progress, reply.lock.holder)
        if progress.is_unattended:
            return self._backlog_reminder_ms(txn, remind_ms)
        # A caller reminds often, because a holder that sleeps or restarts loses its priority.
        return progress.step.prepare_retry.attempt_timeout_ms

    def _backlog_reminder_ms(self, txn: Transaction, remind_ms: int) -> int:
        backlog = len(self._open.waiting.get(txn.begun.flow, ()))
        return max(remind_ms, backlog * 1_000 // BACKLOG_REMINDERS_PER_S)

    def _on_not_yet(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        note_wait(txn, progress, reply, self._call.wall_ms)
        is_subflow = progress.step.service in txn.subflows.services
        if reply.kind is Kind.PREPARE and polls_since_ms(txn, progress) and not is_subflow:
            wait_ms = min(reply.retry_after_ms, RETRY_AFTER_MS_MAX)
            order = order_facts(txn, self._call)
            self._call.enforce(txn, deadlines.on_poll(order, progress.first_sent_ms, wait_ms))

    def _set_aside(self, txn: Transaction, progress: StepProgress) -> None:
        """Free the room of a step whose wait is no reason to refuse new transactions."""
        progress.stop_awaiting()
        if txn.decided is not None and not progress.step.after_commit:
            self._open.note_lagging(txn)

    def _extend_deadline(self, txn: Transaction, progress: StepProgress, wait_ms: int) -> None:
        order = order_facts(txn, self._call)
        self._call.enforce(txn, deadlines.on_queue(order, progress.first_sent_ms, wait_ms))


def _note_call(txn: Transaction, progress: StepProgress, reply: Reply) -> None:
    if _is_about_call(reply):
        progress.set_under_way(is_under_way=reply.code == ErrorCode.CALL_UNDER_WAY)
    if reply.code == ErrorCode.KEY_FORGOTTEN:
        txn.trouble.forget_lookup(progress.step.name)


def _asked_ms(reply: Reply) -> int:
    return reply.under_way_ms if reply.code == ErrorCode.CALL_UNDER_WAY else reply.retry_after_ms


def _is_about_key(reply: Reply, earlier_code: str) -> bool:
    return _is_about_call(reply) and not _KEY_CODES.isdisjoint((reply.code, earlier_code))


def _is_about_call(reply: Reply) -> bool:
    return reply.calls > 0 or reply.status in (Status.NO, Status.NOT_YET)


def _is_limited_prepare(reply: Reply) -> bool:
    return reply.code == ErrorCode.OVERLOADED and reply.kind is Kind.PREPARE


def _is_direct_refusal(progress: StepProgress, reply: Reply) -> bool:
    """Whether a direct step cannot be finished. An operator must see why, even if it comes late."""
    is_direct = bool(handlers_of(progress.step))
    return is_direct and reply.status is Status.NO and not progress.resolved
