"""Translates between the steps that were sent, and those that a flow's function has asked for."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter

from raytx.errors import ErrorCode
from raytx.orchestrator.core.flows.moves import Fail
from raytx.orchestrator.core.flows.progress import FlowProgress
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.reasons import Reason
from raytx.wire.records import UNANSWERED, StepAnswer

NOT_NEEDED = "another step in the same gather failed first"
# Return the state of a transaction that is known to be a flow.
flow_of: Callable[[Transaction], FlowProgress] = attrgetter("flow")


def given_up_answers(flow: FlowProgress) -> dict[str, StepAnswer]:
    missing = (name for name, answer in flow.answers.items() if answer is None)
    return {name: StepAnswer(name, code=UNANSWERED, message=NOT_NEEDED) for name in missing}


def answer_of(progress: StepProgress) -> StepAnswer | None:
    if progress.result is not None:
        return StepAnswer(progress.step.name, progress.result)
    refusal = progress.vote.refusal
    if refusal is None:
        return None
    code, message = refusal
    return StepAnswer(progress.step.name, code=str(code), message=message)


def abort_reason(txn: Transaction, fail: Fail) -> Reason:
    """Return the reason with which a flow aborts. It may have raised a step's error as `Abort`."""
    if fail.code != ErrorCode.TIMEOUT:
        return fail.reason
    assert txn.flow is not None
    run = txn.flow.run
    answers = run.answers.values() if run else ()
    quoted = (one.step for one in answers if fail.quotes(one))
    if not (name := fail.step or next(quoted, "")):
        return Reason.OTHER
    progress = txn.steps.get(name)
    # A subflow refuses its step with this code only if a step of its child has timed out.
    if progress is None or progress.step.service in txn.subflows.services:
        return Reason.STEP_TIMEOUT
    return Reason.OTHER if progress.is_refused or progress.vote.refusal else Reason.STEP_TIMEOUT
