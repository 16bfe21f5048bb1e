"""When a step's own `timeout` keeps running, and when it begins again.

It keeps running through an outage, even if the order is parked or its shard restarts. Any other
parking renews it, because the step must get its whole time once the fault has been fixed. So does
every parking after a pivot, whose flow must finish. `failures` says what follows at its end.
"""

from typing import Final

from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.verdicts import ParkOrder
from raytx.shared_policy.failure_codes import OUTAGES
from raytx.shared_policy.standing import WOKEN_OR_STARTED, Standing
from raytx.wire.reasons import Reason
from raytx.wire.records import WHOLE_TRANSACTION, Parked, Staged, StoredTransaction

# How long a service may need to repeat a stored vote, because it may be restarting too.
STORED_VOTE_MS_MAX: Final = 10_000


def outlast_parking(parking: ParkOrder, standing: Standing) -> bool:
    return parking.is_outage and not (standing.is_protected or standing.is_in_doubt)


def outlast_restart(stored: StoredTransaction) -> bool:
    """Whether the timeouts of a stored flow's unanswered calls count from their stages."""
    assert stored.flow is not None
    stages = stored.flow.stages
    # After a loss, an operator has decided that the calls are repeated.
    if stored.decided is not None or stages[-1].wait is not None or stored.served is not None:
        return False
    calls = next((stage for stage in reversed(stages) if stage.steps), None)
    if calls is None:
        return False
    return not any(_renews(parked, calls) for parked in stored.parked)


def outlasts_failure(code: str) -> bool:
    """A step that has failed without an answer may be sent again, if its order is parked."""
    return code == ErrorCode.TIMEOUT or code in OUTAGES


def wait_for_vote_ms(timeout_ms: int) -> int:
    """A call that is sent again may have succeeded in time, so its service is always asked."""
    return min(timeout_ms, STORED_VOTE_MS_MAX)


def may_outwait_breaker(standing: Standing, code: str, *, has_timeout: bool) -> bool:
    """Without a fallback, only a caller gains from a failure before the step's time is up."""
    may_wait = standing.is_among(WOKEN_OR_STARTED) and not standing.is_protected
    return code == ErrorCode.UNAVAILABLE and has_timeout and may_wait


def _renews(parked: Parked, calls: Staged) -> bool:
    # The record of a parking stays while the flow goes on to further calls.
    if parked.step != WHOLE_TRANSACTION or parked.at_ms < calls.at_ms:
        return False
    # A flow that a later step has parked has had the answers to these calls.
    is_blamed = any(step.name == parked.failed_step for step in calls.steps)
    return not is_blamed or parked.reason_code != Reason.PASSING_ERROR
