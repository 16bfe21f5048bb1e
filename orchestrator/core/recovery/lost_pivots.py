"""Keeps a pivot from taking effect again after a restore or failover has lost its first call.

Other steps are checked before the decision, because they can be undone. A pivot is checked before
it is sent. If its order is in doubt, the age of its key counts from the lost run. A new order may
repeat a lost one, which the receipts in its databases would show.
"""

from __future__ import annotations

from functools import partial

from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows.step_answers import flow_of
from raytx.orchestrator.core.policy import pivots
from raytx.orchestrator.core.policy.loss_rules import on_doubted_commit
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptCheck
from raytx.orchestrator.core.state.states import Phase, RunState
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction


def delays(protocol: TwoPhaseCommit, txn: Transaction, progress: StepProgress) -> bool:
    """Return True if the pivot is sent only once the databases have been asked."""
    receipts = protocol.receipts
    lost_run = txn.lost_run
    if lost_run.is_in_doubt:
        staged_ms = flow_of(txn).records.stages[-1].at_ms
        lost_run.earliest_call_ms = min(staged_ms, receipts.lost_since_ms or txn.begun.began_ms)
    # Work that the log itself begins again is in doubt from its start.
    is_known = lost_run.has_no_receipt or lost_run.may_call_again or txn.begun.due_ms
    if is_known or not receipts.is_needed(txn.begun):
        return False
    receipts.check(txn.begun, partial(_on_checked, protocol, txn, progress), is_patient=True)
    return True


def _on_checked(
    protocol: TwoPhaseCommit, txn: Transaction, progress: StepProgress, check: ReceiptCheck
) -> None:
    name = progress.step.name
    is_running = protocol.open.has(txn) and txn.run_state is not RunState.PARKED
    is_unsent = txn.steps.get(name) is progress and progress.phase is Phase.WAITING
    if not (is_running and is_unsent and txn.deciding is None):
        return
    if check.lost_as:
        txn.forbid_abort()
        problem = pivots.why_not_repeated(name, f"{check.proof} as transaction {check.lost_as}")
        protocol.call.enforce(txn, on_doubted_commit(problem))
    else:
        txn.lost_run.has_no_receipt = True
        protocol.prepares.send(txn, progress)
