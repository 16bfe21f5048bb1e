"""Describes the awaited `perform_` steps of a flow, and says what an operator can do about them."""

from collections.abc import Sequence

from pydantic import BaseModel

from raytx.actors.runtime.handlers.operation import Operation
from raytx.admin.timeline.steps import StepView
from raytx.admin.transactions.unanswered_calls import command_if_served
from raytx.application.app import App
from raytx.definitions.query_targets import pivots_of
from raytx.errors import CATALOGUE, ErrorCode
from raytx.orchestrator.core.policy.pivots import Protection, protection_of
from raytx.shared_policy.provider_keys import LOOKED_UP_CODES
from raytx.values.codec import codec_of
from raytx.wire.records import StepAnswer, StoredTransaction


def state_of_pivot(row_state: str, code: str, *, is_aborted: bool) -> str:
    """Translate a ledger's state. `code` is that of the step's answer, if it had no effect."""
    if code:
        return "" if code in CATALOGUE else "REFUSED"
    if row_state in ("", "ASKED", "REFUSED"):
        return row_state
    return "KEPT" if is_aborted else "DONE"


def operation_of(app: App, step: StepView) -> Operation | None:
    """Return the operation of an awaited `perform_` step, if the app has it."""
    service = app.by_service.get(step.service)
    return pivots_of(service).get(step.operation) if hasattr(service, "bound") else None


def result_model_of(app: App, step: StepView | None) -> type[BaseModel] | None:
    operation = operation_of(app, step) if step else None
    return codec_of(operation.result).model if operation else None


def protection_in(stored: StoredTransaction, steps: Sequence[StepView]) -> Protection | None:
    """The ledger has a pivot's answer before the log does."""
    if stored.flow is None or stored.decided is not None:
        return None
    answered = (step for step in steps if step.state in ("PREPARED", "REFUSED"))
    answers = [StepAnswer(step.step, code=step.code) for step in answered]
    return protection_of(stored.flow.stages, answers)


def unanswered_pivot(stored: StoredTransaction, steps: Sequence[StepView]) -> str:
    stages = stored.flow.stages if stored.flow and stored.decided is None else []
    name = stages[-1].pivot if stages else ""
    return name if any(step.step == name and step.state in ("", "ASKED") for step in steps) else ""


def advice_on_pivot(stored: StoredTransaction, protection: Protection | None) -> list[str]:
    """Advise on a parked flow. `raytx reconcile` and `UnansweredCall` cover their own codes."""
    codes = {parked.code for parked in stored.parked}
    if protection is None or not codes - {*LOOKED_UP_CODES, ErrorCode.CALL_UNDER_WAY}:
        return []
    transaction = stored.begun.transaction
    step = protection.step
    advice = (
        f"step {step} has no answer. If its retries do not get one, look it up at its provider: "
        f"its call.reference is {stored.begun.identity}-{step}\n"
        f"  if the call has taken effect: {command_if_served(transaction, step)}\n"
        f"  if it has not: pause its service, look again after its `call_ms_max`, then "
        f"`raytx cancel {transaction} --not-served`"
    )
    if protection.is_served:
        advice = (
            f"step {step} cannot be undone, so a cancel is refused. If the flow cannot continue, "
            f"`raytx resolve {transaction} --reason TEXT` aborts it without undoing its other steps"
        )
    return [advice]
