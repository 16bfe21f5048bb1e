"""What happens when a commit, a rollback, or a step that follows the decision fails.

Nothing changes a decision, so such a step is never given up. If it keeps failing, the step alone is
parked. It is then retried slowly, until it succeeds or an operator resolves it.
"""

from typing import Final

from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.deadlines import WAIT_MS_MAX
from raytx.orchestrator.core.policy.facts import StepFacts
from raytx.orchestrator.core.policy.verdicts import ParkStep, Retry, RuleName

# A step that is parked with one of these codes is sent only after an operator's retry.
MANUAL_CODES: Final = (ErrorCode.KEY_ABORTED, ErrorCode.FAILOVER)


def on_error(step: StepFacts, wall_ms: int, *, is_refused: bool) -> ParkStep | None:
    """An attempt has failed. Only a provider or an after-commit step can refuse at this point."""
    if step.error_code in (ErrorCode.KEY_FORGOTTEN, ErrorCode.CALL_UNDER_WAY):
        return ParkStep(RuleName.FORGOTTEN_KEY, step.error_code, step.error_message)
    if is_refused or step.is_exhausted:
        # `NotYet` has no code, and the log would take a record without one for an unparking.
        code = step.error_code or ErrorCode.TIMEOUT
        return ParkStep(RuleName.FINISH_FAILED, code, step.error_message)
    # The step has no deadline, and waiting forever would block the log's retention.
    if step.waits_since_ms is not None and wall_ms - step.waits_since_ms >= WAIT_MS_MAX:
        message = f"the step has waited for a day: {step.error_message}"
        return ParkStep(RuleName.FINISH_FAILED, ErrorCode.TIMEOUT, message)
    return None


def next_try(order: str, step: StepFacts, asked_ms: int) -> Retry | None:
    """`asked_ms` is the delay that the service asks for. With None, only an operator retries."""
    # Once the key of this start has expired, a retry would revive an order that was cancelled.
    if step.error_code == ErrorCode.KEY_ABORTED:
        return None
    # The service knows when the call ends, and an operator is waiting for that.
    if step.error_code == ErrorCode.CALL_UNDER_WAY:
        return Retry(RuleName.FINISH_BACKOFF, max(asked_ms, 1))
    if step.is_parked:
        return Retry(RuleName.FINISH_BACKOFF, max(step.retry.backoff_ms_max, asked_ms))
    delay_ms = step.retry.delay_ms(step.attempt, f"{order}/{step.name}/finish")
    return Retry(RuleName.FINISH_BACKOFF, max(delay_ms, asked_ms))


def on_retry_due(step: StepFacts) -> ParkStep | None:
    """The step is about to be sent again, perhaps because it has got no answer."""
    if not step.is_exhausted:
        return None
    code = step.error_code or ErrorCode.SERVICE_UNAVAILABLE
    message = step.error_message or f"no answer after {step.attempt} attempts"
    return ParkStep(RuleName.FINISH_FAILED, code, message)


def on_obstacle(code: str, message: str) -> ParkStep:
    """Park a step at once: its request cannot be built, or its ledger contradicts the decision."""
    return ParkStep(RuleName.FINISH_IMPOSSIBLE, code, message)
