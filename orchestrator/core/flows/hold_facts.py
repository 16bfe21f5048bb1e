"""Reads from a flow's records and answers what the rules for holds need to know."""

from __future__ import annotations

from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.policy import calls, holds
from raytx.orchestrator.core.policy.verdicts import StopReplacing
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.records import UNANSWERED, Staged


def gives_up_holds(txn: Transaction, record: Staged) -> bool:
    """Whether a stage frees keys for others: by a rewind, or by a deadlock victim's fallback."""
    return record.is_rewind or bool(record.part and record.part.undone and txn.lost_deadlock)


def limit_after_rewind(txn: Transaction) -> StopReplacing | None:
    flow = txn.flow
    assert flow is not None
    if flow.has_reached_limit or not flow.records.stages[-1].is_rewind:
        return None
    return calls.after_rewind(txn.standing, txn.call_budget)


def caught_refusals(txn: Transaction, run: FlowRun) -> list[holds.CaughtRefusal]:
    called = {step.name for stage in run.stages for step in stage.steps}
    caught = []
    has_failed_call = False
    for step, answer in reversed(run.answers.items()):
        has_failed_call |= step in called and answer.code not in ("", UNANSWERED)
        # A ruling outlives its execution, so a step that has one may have succeeded since.
        if answer.code == ErrorCode.HELD and (wait := txn.hold_wait_of(step)):
            caught.append(holds.CaughtRefusal(wait.facts, has_failed_call))
    return caught[::-1]
