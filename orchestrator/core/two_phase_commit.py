"""The protocol of one transaction: prepare its steps in order, decide once, then finish every step.

This module dispatches each reply and timer to `prepares`, `decisions` or `finishing`. Read them in
that order, which follows a transaction's life. They serve both sagas and flows. The replies to
locking prepares go through `locking_votes` first.
"""

from __future__ import annotations

from collections.abc import Collection

from raytx.orchestrator.core.attempts import Attempts
from raytx.orchestrator.core.decisions import Decisions
from raytx.orchestrator.core.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.executions import Executions
from raytx.orchestrator.core.finishing import Finishing
from raytx.orchestrator.core.locking_votes import LockingVotes
from raytx.orchestrator.core.open_transactions import OpenTransactions
from raytx.orchestrator.core.prepares import Prepares
from raytx.orchestrator.core.states import Phase, RunEvent, RunState
from raytx.orchestrator.core.transaction import NEVER_MS, StepProgress, Transaction, pending_kind
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.messages import Kind, Reply, Status
from raytx.orchestrator.wire.records import TransactionState

# The first timer is short, because a timer uses memory until it is due and most flows end or sleep
# long before their deadline.
FIRST_TIMER_MS = 1_000
# Every message needs these enum members, and looking one up costs as much as a function call. They
# are therefore bound to globals, here and in other modules of the core.
_SENT, _FINISHING = Phase.SENT, Phase.FINISHING
_NEW = RunState.NEW
_FENCED, _PREPARE = Status.FENCED, Kind.PREPARE


class TwoPhaseCommit:
    """Moves open transactions forward."""

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        open_transactions: OpenTransactions,
        *,
        serializable: Collection[str],
        apply_wait_ms: int,
    ) -> None:
        self._call, self._delivery = call, delivery
        self.service_limits = delivery.service_limits
        shared = call, delivery, open_transactions
        self.executions = executions = Executions(*shared, serializable)
        self.attempts = attempts = Attempts(*shared)
        self.finishing = Finishing(
            *shared, attempts, serializable=executions.serializable, apply_wait_ms=apply_wait_ms
        )
        self.decisions = Decisions(
            *shared, attempts=attempts, executions=executions, finishing=self.finishing
        )
        self.prepares = Prepares(
            call, delivery, attempts=attempts, executions=executions, decisions=self.decisions
        )
        self.locking_votes = LockingVotes(
            call, delivery, executions=executions, decisions=self.decisions, prepares=self.prepares
        )

    def start(self, txn: Transaction) -> None:
        """Send the first prepares once Begun is durable, or abort if a caller has cancelled."""
        if txn.run_state is _NEW:
            txn.move_run(RunEvent.BEGIN)
        if txn.cancelled:
            self.decisions.decide_abort(txn, ErrorCode.CANCELLED, "cancelled by the caller")
            return
        assert txn.saga is not None
        if txn.flow is not None:
            self.prepares.flows.start(txn)
            self._delivery.arm(txn, min(txn.deadline_ms, self._call.now_ms + FIRST_TIMER_MS))
            return
        for step in txn.saga.roots:
            if txn.may_prepare:
                self.prepares.send(txn, txn.steps[step.name])
        # Arm the deadline after sending the prepares. Their timers are usually due earlier, in
        # which case the deadline needs no timer of its own yet.
        self._delivery.arm(txn, txn.deadline_ms)

    def on_reply(self, txn: Transaction, reply: Reply) -> None:
        progress = txn.steps.get(reply.step)
        if progress is None:
            self._on_unknown_step(txn, reply)
        elif reply.status is _FENCED:
            self._call.effects.fenced.add(txn.partition)
        elif reply.kind is not progress.kind or reply.execution != progress.execution:
            # The reply belongs to an earlier message of the step.
            return
        elif progress.execution and progress.kind is _PREPARE:
            self.locking_votes.on_reply(txn, progress, reply)
        elif progress.phase is _SENT:
            self.prepares.on_vote(txn, progress, reply)
        elif progress.phase is _FINISHING:
            self.finishing.on_reply(txn, progress, reply)
            if txn.decided is None:
                self.prepares.flows.on_rollback_reply(txn, progress)
        if txn.waits:
            self.attempts.review_waits(txn)

    def on_due(self, txn: Transaction) -> None:
        """Handle whichever is due: a transaction's deadline, step retries, or delayed outcome."""
        now_ms = self._call.now_ms
        if txn.flow is not None and 0 < txn.flow.due_ms <= now_ms:
            self.prepares.flows.on_due(txn)
        if (
            txn.state is TransactionState.PREPARING
            and txn.deciding is None
            and now_ms >= txn.expires_ms
        ):
            self.prepares.on_deadline(txn)
        # Iterate over a copy, because a flow that gives up on a step may add other steps.
        for progress in list(txn.steps.values()):
            # No step is due while a decision is on its way.
            if progress.timeout_ms <= now_ms:
                self.prepares.time_out(txn, progress)
            elif progress.due_ms <= now_ms:
                self.retry_step(txn, progress)
        if txn.execution is not None:
            self.executions.give_way_if_stalled(txn)
        if txn.waits:
            self.attempts.review_waits(txn)
        self._rearm(txn)
        self.finishing.report_outcome(txn)

    def retry_step(
        self, txn: Transaction, progress: StepProgress, *, by_operator: bool = False
    ) -> None:
        """Resend a step's message, or send the message for the first time if it was held back.

        When an operator requests the retry, the previous attempt does not count as a timeout or as
        the final attempt.
        """
        delivery = self._delivery
        if delivery.paused and delivery.blocked_by_pause(txn, progress, pending_kind(progress)):
            return
        unanswered = progress.attempt > progress.answered_attempt and not by_operator
        if unanswered:
            self.service_limits.on_timeout(txn.id, progress, self._call.now_ms)
        if progress.phase in (Phase.SENT, Phase.YES):
            self.prepares.resend(txn, progress, unanswered=unanswered)
        elif progress.phase is Phase.WAITING:
            # The step is a prepare that was held back, or a perform whose request could not be
            # built.
            progress.due_ms = NEVER_MS
            send = self.finishing.perform if progress.step.is_performed else self.prepares.send
            send(txn, progress)
        else:
            if progress.phase is Phase.FINISHING and not by_operator:
                self.finishing.park_if_exhausted(txn, progress)
            delivery.resend(txn, progress, unanswered=unanswered)

    def _rearm(self, txn: Transaction) -> None:
        txn.armed_ms = NEVER_MS
        due_ms = min((min(p.due_ms, p.timeout_ms) for p in txn.steps.values()), default=NEVER_MS)
        if txn.state is TransactionState.PREPARING and txn.deciding is None:
            due_ms = min(due_ms, txn.expires_ms, (txn.flow and txn.flow.due_ms) or NEVER_MS)
            due_ms = min(due_ms, txn.fault.retry_ms) if txn.fault else due_ms
        self._delivery.arm(txn, due_ms)

    def _on_unknown_step(self, txn: Transaction, reply: Reply) -> None:
        # A flow forgets the steps of its earlier executions.
        if txn.flow is None or not reply.execution:
            self._delivery.log(
                txn,
                "unknown_step",
                "ERROR",
                step=reply.step,
                code=reply.code,
                message=reply.message,
            )
