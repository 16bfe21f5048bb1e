"""Builds the parts of the commit protocol, and passes each reply and timer to the right one.

A vote travels in one direction: from `votes`, or `locking_votes`, to the transaction's driver, and
from there to `prepares` for the next step, or to `decisions`. A stored decision goes to
`finishing`. A database with `commits_last` gets the decision before the log does; see `delegation`.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import chain
from operator import attrgetter

from raytx.orchestrator.core.commit.attempts import Attempts
from raytx.orchestrator.core.commit.decisions import Decisions
from raytx.orchestrator.core.commit.delegation import Delegation
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.enforcement import Enforcement
from raytx.orchestrator.core.commit.finishing import Finishing
from raytx.orchestrator.core.commit.parking import Parking
from raytx.orchestrator.core.commit.prepares import Prepares
from raytx.orchestrator.core.commit.votes import Votes
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.load.pacing import Pacer
from raytx.orchestrator.core.locks.held_keys import HeldKeys
from raytx.orchestrator.core.locks.locking_steps import Executions
from raytx.orchestrator.core.locks.locking_votes import LockingVotes
from raytx.orchestrator.core.policy import after_decision
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.recovery.quarantine import Trials
from raytx.orchestrator.core.recovery.receipt_checks import CHECK_STEP, ReceiptChecks
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.snapshots import step_facts
from raytx.orchestrator.core.state.states import Phase, RunEvent, RunState
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Kind, Reply, Status
from raytx.wire.records import TransactionState

# Every message needs these enum members, and looking one up costs as much as a function call. They
# are therefore bound to globals, here and in other modules of the core.
_SENT = Phase.SENT
_FINISHING = Phase.FINISHING
_NEW = RunState.NEW
_FENCED = Status.FENCED
_PREPARE = Kind.PREPARE
_timers_of = attrgetter("due_ms", "timeout_ms")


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
        quarantine_after: int,
        receipts: ReceiptChecks,
    ) -> None:
        self.call = call
        self.delivery = delivery
        self.open = open_transactions
        self.service_limits = delivery.service_limits
        self.receipts = receipts
        shared = call, delivery, open_transactions
        self.executions = Executions(*shared, serializable)
        self.pacer = Pacer(*shared)
        self.attempts = Attempts(*shared, self.pacer)
        self.parking = Parking(*shared, self.attempts, self.executions)
        self.trials = Trials(*shared, self.parking, quarantine_after)
        self.held_keys = HeldKeys(*shared, self.executions, self.on_reply)
        self.prepares = Prepares(call, delivery, self.attempts, self.executions)
        self.votes = Votes(call, delivery, self.attempts, self.executions, self.held_keys)
        self.finishing = Finishing(
            *shared,
            self.attempts,
            parking=self.parking,
            trials=self.trials,
            serializable=self.executions.serializable,
            apply_wait_ms=apply_wait_ms,
        )
        self.decisions = Decisions(
            *shared,
            self.attempts,
            executions=self.executions,
            parking=self.parking,
            finishing=self.finishing,
            receipts=receipts,
        )
        self.locking_votes = LockingVotes(
            call,
            delivery,
            self.executions,
            self.decisions,
            self.prepares,
            self.votes,
            self.held_keys,
        )
        self._delegation = Delegation(
            call, delivery, self.attempts, self.decisions, self.locking_votes
        )
        call.enforcement = Enforcement(
            call,
            delivery,
            self.executions,
            self.parking,
            self.decisions,
            self.prepares,
            self.finishing,
            self.held_keys,
        )

    def start(self, txn: Transaction) -> None:
        """Send the first prepares once Begun is durable, or abort if a caller has cancelled."""
        is_early = txn.is_early
        if is_early:
            txn.set_early(is_early=False)
        if txn.run_state is _NEW:
            txn.move_run(RunEvent.BEGIN)
        if txn.cancelled:
            self.decisions.decide_cancelled(txn)
        elif not is_early:
            self.pacer.start(txn)
        elif txn.is_undecided and _has_delayed_prepare(txn):
            # The prepare of a locking step has waited for Begun, and is now asked for again.
            txn.driver.proceed(txn)
        else:
            # The transaction is already running. Its driver sends any SQL steps that it has kept.
            txn.driver.on_begun(txn)

    def start_early(self, txn: Transaction) -> None:
        """Start a transaction at once, and let Begun wait for its next record."""
        txn.set_early(is_early=True)
        self.call.effects.early.append(txn.id)
        txn.driver.start(txn)

    def on_reply(self, txn: Transaction, reply: Reply) -> None:
        """Pass a service's reply to the part that awaits it."""
        progress = txn.steps.get(reply.step)
        if progress is None:
            self._on_unknown_step(txn, reply)
        elif reply.status is _FENCED:
            # The service has heard from a newer owner of the partition.
            self.call.effects.fenced.add(txn.partition)
        elif reply.kind is not progress.kind or reply.execution != progress.execution:
            # The reply belongs to an earlier message of the step.
            return
        elif progress is txn.delegated:
            # The database that commits last answers the seal that carries the decision.
            self._delegation.on_reply(txn, progress, reply)
        elif progress.is_locking and progress.kind is _PREPARE:
            # The vote, yes or no, also ends up in the driver's `on_vote`, unless the service has
            # lost the locks and the flow must run again.
            self.locking_votes.on_reply(txn, progress, reply)
        elif progress.phase is _SENT:
            self.votes.on_reply(txn, progress, reply)
        elif progress.phase is _FINISHING:
            self.finishing.on_reply(txn, progress, reply)
            if txn.decided is None:
                txn.driver.on_rollback_reply(txn, progress, reply.code)
        # `Coordinator.receive` reviews the waits of a decided transaction once for each bundle.
        if txn.waits and txn.decided is None:
            self.attempts.review_waits(txn)

    def on_due(self, txn: Transaction) -> None:
        """Handle whichever is due: a transaction's deadline, step retries, or delayed outcome."""
        now_ms = self.call.now_ms
        self.pacer.release(txn)
        if txn.driver.due_ms(txn) <= now_ms:
            txn.driver.on_due(txn)
        # Once a decision is proposed, the deadline no longer applies.
        if (
            txn.state is TransactionState.PREPARING
            and txn.deciding is None
            and now_ms >= txn.expires_ms
        ):
            self.votes.on_deadline(txn)
        # Iterate over a copy, because a flow that gives up on a step may add other steps.
        for progress in list(txn.steps.values()):
            # While a decision is on its way, only the decider's seal can be due.
            if progress.timeout_ms <= now_ms:
                self.votes.time_out(txn, progress)
            elif progress.due_ms <= now_ms:
                self.retry_step(txn, progress)
        if txn.execution is not None and txn.decided is None:
            self.executions.give_way_if_stalled(txn)
        if txn.waits:
            self.attempts.review_waits(txn)
        self._rearm(txn)
        self.parking.review_call(txn)
        self.finishing.rollback_waits.review(txn)
        self.finishing.report_outcome(txn)

    def retry_step(
        self, txn: Transaction, progress: StepProgress, *, by_operator: bool = False
    ) -> None:
        """Resend a step's message, or send the message for the first time if it was delayed.

        When an operator requests the retry, the previous attempt does not count as a timeout or as
        the final attempt.
        """
        delivery = self.delivery
        if delivery.paused and delivery.postpone_for_pause(txn, progress, progress.pending_kind):
            return
        is_unanswered = progress.attempt > progress.answered_attempt and not by_operator
        if is_unanswered:
            self.service_limits.on_timeout(txn.id, progress, self.call.now_ms)
        if progress is txn.delegated and progress.phase is _SENT:
            # The decider may have committed, so its seal is repeated without any limit.
            delivery.resend(txn, progress, is_unanswered=is_unanswered)
        elif progress.phase in (Phase.SENT, Phase.YES):
            # A locking step that has voted keeps a timer, to remind its service of the locks.
            self.votes.resend(txn, progress, is_unanswered=is_unanswered)
        elif progress.phase is Phase.WAITING:
            # The step is a delayed prepare, or a perform whose request could not be built.
            progress.stop_timer()
            send = (
                self.finishing.performs.send if progress.step.is_performed else self.prepares.send
            )
            send(txn, progress)
        else:
            # A commit or rollback that has failed too often is parked, but is still resent.
            if progress.failures and progress.phase is _FINISHING and not by_operator:
                verdict = after_decision.on_retry_due(step_facts(txn, progress))
                self.call.enforce(txn, verdict, progress)
            delivery.resend(txn, progress, is_unanswered=is_unanswered)

    def _rearm(self, txn: Transaction) -> None:
        txn.set_timer(NEVER_MS)
        due_ms = min(chain.from_iterable(map(_timers_of, txn.steps.values())), default=NEVER_MS)
        if txn.state is TransactionState.PREPARING and txn.deciding is None:
            due_ms = min(due_ms, txn.expires_ms, txn.driver.due_ms(txn))
            due_ms = min(due_ms, txn.trouble.fault.retry_ms) if txn.trouble.fault else due_ms
        self.delivery.arm(txn, due_ms)

    def _on_unknown_step(self, txn: Transaction, reply: Reply) -> None:
        # The steps of an earlier execution may have been forgotten, as may a finished check.
        if not (reply.execution or reply.step.startswith(CHECK_STEP)):
            self.delivery.log(
                txn,
                "unknown_step",
                "ERROR",
                step=reply.step,
                code=reply.code,
                message=reply.message,
            )


def _has_delayed_prepare(txn: Transaction) -> bool:
    """Whether `Prepares.send` has delayed a step of an early transaction.

    A flow without such a step may have proposed a stage, which it must not propose again.
    """
    # A cautious execution joins no chain. Services store its votes, which must wait for Begun.
    is_cautious = txn.execution is not None and txn.execution.caution
    return bool(is_cautious) and any(
        progress.phase is Phase.WAITING for progress in txn.steps.values()
    )
