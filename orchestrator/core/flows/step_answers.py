"""Translates between the steps that were sent, and those that a flow's function has asked for."""

from __future__ import annotations

from collections.abc import Sequence

from raytx.orchestrator.core.flows.moves import Fail
from raytx.orchestrator.core.flows.progress import FlowProgress, StagedStep
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.definitions.asked import FlowStep
from raytx.orchestrator.definitions.saga import Step
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.reasons import Reason
from raytx.orchestrator.wire.records import UNANSWERED, StepAnswer

NOT_NEEDED = "another step in the same gather failed first"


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


def are_same_requests(steps: Sequence[FlowStep], sent: Sequence[StepProgress]) -> bool:
    return [*map(_request_of, steps)] == [_request_of(progress.step) for progress in sent]


def _request_of(step: FlowStep | StagedStep | Step) -> tuple[object, ...]:
    return step.name, step.service, step.operation, step.request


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
    if progress is None or txn.is_subflow(progress.step.service):
        return Reason.STEP_TIMEOUT
    return Reason.OTHER if progress.is_refused or progress.vote.refusal else Reason.STEP_TIMEOUT
