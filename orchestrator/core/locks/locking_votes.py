"""Handles the replies to locking prepares, whose votes may have conditions and may be replaced.

A step's first vote lets the transaction continue at once. If a new vote changes a result, the
request builders or the flow's function are replayed on the latest votes, without any message. Only
if a request then differs from the one that was sent does a new execution begin.
"""

from __future__ import annotations

from dataclasses import dataclass

from raytx.errors import ErrorCode
from raytx.limits import CARRIED_BYTES_MAX
from raytx.orchestrator.core.commit.decisions import Decisions
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.prepares import Prepares
from raytx.orchestrator.core.commit.votes import REFUSALS, Votes
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.locks.chains import advance
from raytx.orchestrator.core.locks.held_keys import HeldKeys
from raytx.orchestrator.core.locks.locking_steps import Executions
from raytx.orchestrator.core.policy import isolation, locks
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.execution import Execution
from raytx.orchestrator.core.state.snapshots import order_facts, step_facts
from raytx.orchestrator.core.state.states import Phase, StepEvent
from raytx.orchestrator.core.state.step_progress import StepProgress, is_locking
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.ids import is_id
from raytx.wire.messages import Reply, Status
from raytx.wire.records import Decided

# Enum members are bound to globals for speed; see `two_phase_commit`.
_YES = Status.YES
_ERROR = Status.ERROR
_VOTED = Phase.YES
_VOTE_YES = StepEvent.VOTE_YES


@dataclass(eq=False)
class LockingVotes:
    """Keeps the results of locking steps up to date until their transaction concludes."""

    _call: CoreCall
    _delivery: Delivery
    _executions: Executions
    _decisions: Decisions
    _prepares: Prepares
    _votes: Votes
    _held_keys: HeldKeys

    def on_reply(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Handle a reply to the prepare of a locking step, which may have voted before."""
        execution = txn.execution
        status = reply.status
        if execution is None or execution.number != reply.execution:
            return
        # A call, a stage or a proposed decision already rests on the votes as they are.
        if execution.is_frozen or not txn.is_undecided:
            return
        if progress.step.service in txn.databases and self._reruns(txn, execution, progress, reply):
            return
        if reply.ticket and not self._executions.chains.note_ticket(txn, progress, reply.ticket):
            return
        if status is _YES:
            self._on_vote(txn, execution, progress, reply)
        else:
            self._on_other_reply(txn, execution, progress, reply)

    def on_refused_decision(self, txn: Transaction, refused: Decided) -> None:
        """Run a transaction again, because the log has found that its votes no longer hold."""
        if txn.deciding is None or txn.execution_number != refused.execution:
            return
        txn.withdraw_proposal()
        if txn.cancelled:
            self._decisions.decide_cancelled(txn)
            return
        for progress in txn.steps.values():
            # The proposal has stopped the timers of the steps that were sent, or were awaiting a
            # retry.
            if progress.phase is Phase.SENT or (progress.error_code and not progress.phase):
                self._delivery.retry_at(txn, progress, 0)
        self._delivery.arm(txn, txn.deadline_ms)
        self._call.enforce(txn, isolation.NEEDS_STORED_VOTES)

    def _on_other_reply(
        self, txn: Transaction, execution: Execution, progress: StepProgress, reply: Reply
    ) -> None:
        status = reply.status
        if reply.code == ErrorCode.EXPIRED and not execution.caution:
            # If the shard's clock is behind, only its Begun exempts a transaction from retention.
            self._call.enforce(txn, isolation.NEEDS_STORED_VOTES)
        elif status in REFUSALS:
            if (vote := self._held_keys.screen(txn, progress, reply)) is not None:
                self._on_vote(txn, execution, progress, vote)
        elif status is Status.DOUBTED or (reply.ticket and status is _ERROR and progress.has_voted):
            # The handler may have failed only because it saw writes that will not commit.
            self._call.enforce(txn, isolation.MISLED_CODE)
        elif status is Status.WORKING and reply.ticket:
            if reply.ticket > progress.vote.ticket:
                self._executions.on_wait(txn, progress, reply.lock)
                # Unlike another program, a transaction keeps a lock only for a limited time.
                if reply.lock and is_id(reply.lock.holder):
                    self._votes.on_queued(txn, progress)
                self._held_keys.on_lock_wait(txn, progress)
        elif not progress.has_voted:
            self._on_transient(txn, execution, progress, reply)

    def _reruns(
        self, txn: Transaction, execution: Execution, progress: StepProgress, reply: Reply
    ) -> bool:
        """Run a flow again if a database has lost its open transaction; return True if so."""
        if reply.has_committed:
            txn.note_committed_before(progress.step.service)
        if reply.status is Status.WORKING and not reply.ticket:
            execution.end_waits(reply.step)
        known = execution.tickets.get(progress.step.service, reply.ticket)
        # Another ticket means that the service has opened a new transaction for this execution.
        if reply.status is not Status.DOUBTED and reply.ticket in (0, known):
            return False
        if reply.code:
            progress.note_error(reply.code, reply.message, is_passing=reply.is_passing_error)
        if reply.status is Status.DOUBTED and reply.message:
            txn.trouble.note_rerun(reply.message)
        if reply.is_stale and execution.has_called:
            txn.trouble.note_stale(progress.step.service)
        # A conflict has a message but no code, and the step may still have an older error.
        self._rerun_or_pause(txn, progress, reply.code if reply.message else progress.error_code)
        return True

    def _rerun_or_pause(self, txn: Transaction, progress: StepProgress, code: str) -> None:
        budget = views.call_budget(txn)
        if not locks.must_pause_for_database(step_facts(txn, progress), code, budget):
            self._call.enforce(txn, isolation.LOST_DATABASE_TRANSACTION)
            return
        progress.note_answer()
        self._delivery.retry_at(txn, progress, 0)
        order = order_facts(txn, self._call)
        step = step_facts(txn, progress)
        self._call.enforce(txn, locks.pause_for_database(order, step, budget), progress)

    def _on_transient(
        self, txn: Transaction, execution: Execution, progress: StepProgress, reply: Reply
    ) -> None:
        self._votes.on_transient(txn, progress, reply)
        if txn.execution is execution and txn.is_undecided:
            advance(txn)

    def _on_vote(
        self, txn: Transaction, execution: Execution, progress: StepProgress, reply: Reply
    ) -> None:
        refusal = None if reply.status is _YES else _refusal_in(reply)
        is_first = not progress.has_voted
        if is_first:
            self._delivery.service_limits.on_answer(progress, reply.attempt, self._call.now_ms)
        else:
            progress.stop_awaiting()
        execution.note_vote(progress, reply, refusal, is_first=is_first)
        if refusal is None:
            if progress.phase is not _VOTED:
                txn.move_step(progress, _VOTE_YES)
            txn.set_result(progress, reply.result)
        else:
            if progress.phase is _VOTED:
                txn.move_step(progress, StepEvent.CHANGE_VOTE)
            txn.set_result(progress, None)
        if (refusal or execution.has_changed) and self._must_restart(txn, execution, progress):
            self._call.enforce(txn, isolation.CHANGED_VOTE)
            return
        if reply.after or execution.unsettled:
            self._executions.chains.note_conditions(txn, progress, reply)
        else:
            progress.stop_timer()
        if execution.carried_bytes > CARRIED_BYTES_MAX:
            self._call.enforce(txn, isolation.NEEDS_STORED_VOTES)
            return
        self._executions.on_vote(txn, execution, progress)
        if not is_first or execution.has_changed:
            advance(txn)
        else:
            self._on_first_vote(txn, execution, progress)

    def _on_first_vote(
        self, txn: Transaction, execution: Execution, progress: StepProgress
    ) -> None:
        if progress.vote.refusal is not None and not txn.driver.takes_refusal(txn, progress):
            self._prepares.conclude_refusal(txn, progress)
        elif execution.conclusion is None:
            txn.driver.on_vote(txn, progress)
        else:
            advance(txn)

    def _must_restart(self, txn: Transaction, execution: Execution, progress: StepProgress) -> bool:
        """Whether a vote leaves steps behind that a replay could not correct.

        A service runs no step after one that it cannot run, so it never replaces the void votes of
        those steps. A step that a circuit breaker delays was chosen on the previous results.
        """
        later = execution.entries[progress.step.service][progress.vote.position + 1 :]
        if (
            not progress.vote.has_locks
            and progress.vote.refusal
            and any(progress.has_voted for progress in later)
        ):
            return True
        return execution.has_changed and any(
            progress.is_delayed
            for progress in txn.steps.values()
            if is_locking(progress.step, self._executions.serializable)
        )


def _refusal_in(reply: Reply) -> tuple[str, str]:
    return reply.code or ErrorCode.VIOLATION, reply.message
