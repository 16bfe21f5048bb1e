"""With the setting `fail_fast`, a bug is neither retried nor offered to a flow's fallback.

A submitted order aborts. Any other work is parked until a restart, which may bring the fix.
"""

from raytx.errors import ErrorCode
from raytx.limits import clipped
from raytx.orchestrator.core.policy.facts import OrderFacts, StepFacts
from raytx.orchestrator.core.policy.verdicts import AbortOrder, ParkOrder, ParkStep, RuleName
from raytx.shared_policy.standing import WOKEN_OR_STARTED
from raytx.wire.messages import Reply


def on_error(order: OrderFacts, step: StepFacts, reply: Reply) -> ParkOrder | AbortOrder | None:
    """An attempt of an undecided order has failed."""
    if not (_is_bug(order, step, reply) and step.is_awaited) or order.standing.is_in_doubt:
        return None
    message = clipped(f"step {step.name!r} failed at {step.service}: {step.error_message}")
    if order.standing.kind in WOKEN_OR_STARTED:
        return ParkOrder(RuleName.BUG, ErrorCode.SERVICE_ERROR, message, step)
    return AbortOrder(
        RuleName.BUG, ErrorCode.SERVICE_ERROR, message, step.service, step.name, step.tries
    )


def on_late_error(order: OrderFacts, step: StepFacts, reply: Reply) -> ParkStep | None:
    """A commit, a rollback or a step that follows the decision has failed."""
    if not _is_bug(order, step, reply):
        return None
    return ParkStep(RuleName.BUG, step.error_code, step.error_message)


def _is_bug(order: OrderFacts, step: StepFacts, reply: Reply) -> bool:
    # A subflow's step only reports on its child, to which this rule applies.
    has_raised = step.error_code == ErrorCode.SERVICE_ERROR and not step.is_subflow
    return order.fails_fast and has_raised and not reply.is_passing_error
