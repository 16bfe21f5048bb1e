"""Waits for the *decider*: the database with `commits_last`, whose ordinary commit decides a flow.

The decision travels with the decider's seal, once every other vote is durable, and is stored in the
receipt. Until the decider answers, the flow counts as deciding, so nothing aborts it, reruns it or
releases its other votes. Everything else then waits as usual, until the log has a copy of the
decision; see `SealOrder`. If the shard dies before that, its successor asks the decider; see
`in_doubt`.
"""

from __future__ import annotations

from dataclasses import dataclass

from raytx.orchestrator.core.commit.attempts import Attempts
from raytx.orchestrator.core.commit.decisions import Decisions
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.locks.locking_votes import LockingVotes
from raytx.orchestrator.core.policy import after_decision
from raytx.orchestrator.core.state.snapshots import step_facts
from raytx.orchestrator.core.state.states import Phase, StepEvent
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Reply, Status


@dataclass(eq=False)
class Delegation:
    """Handles the replies to the seal that `Driver.delegate` has sent."""

    _call: CoreCall
    _delivery: Delivery
    _attempts: Attempts
    _decisions: Decisions
    _locking_votes: LockingVotes

    def on_reply(self, txn: Transaction, seal: StepProgress, reply: Reply) -> None:
        if seal.phase is not Phase.SENT:
            # This repeats a YES, whose decision is already on its way to the log.
            return
        if reply.status is Status.YES:
            self._on_committed(txn, seal, reply)
        elif reply.status in (Status.NO, Status.DOUBTED):
            # Despite its name, DOUBTED leaves no doubt: nothing has committed.
            self._on_refused(txn, seal, reply)
        elif reply.status is Status.WORKING:
            self._attempts.on_working(txn, seal, reply)
        elif reply.attempt == seal.attempt:
            # An error does not say whether the COMMIT took effect, so the verdict is to ask again.
            self._attempts.note_transient(txn, seal, reply)
            seal.note_error(reply.code, reply.message)
            retry = after_decision.next_try(txn.id, step_facts(txn, seal), reply.retry_after_ms)
            self._call.enforce(txn, retry, seal)

    def _on_committed(self, txn: Transaction, seal: StepProgress, reply: Reply) -> None:
        """The order has committed. The log's reply to the copy goes to `Decisions.on_decided`."""
        self._delivery.service_limits.on_answer(seal, reply.attempt, self._call.now_ms)
        txn.move_step(seal, StepEvent.VOTE_YES)
        txn.set_result(seal, reply.result)
        seal.note_commit(has_callbacks=reply.has_callbacks)
        seal.stop_timer()
        self._decisions.seal_order.on_committed(seal)

    def _on_refused(self, txn: Transaction, seal: StepProgress, reply: Reply) -> None:
        """The execution has not committed and never can, so the flow is undecided again.

        After DOUBTED, the flow's `transact_` steps run again in a new execution. NO aborts it.
        """
        self._decisions.seal_order.remove(txn)
        txn.withdraw_proposal()
        # A cancel or the deadline may have come while the flow was deciding.
        if txn.cancelled:
            self._decisions.decide_cancelled(txn)
            return
        self._delivery.arm(txn, txn.expires_ms)
        self._locking_votes.on_reply(txn, seal, reply)
