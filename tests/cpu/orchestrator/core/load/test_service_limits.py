"""The tests of `service_limits.py` that take seconds of CPU time."""

from __future__ import annotations

import pytest

from raytx.definitions.settings import BreakerPolicy, ServiceLimitsPolicy
from raytx.retry import BUDGET_PER_S, BUDGET_TOKENS_MAX
from raytx.wire.messages import OutcomeStatus, Status
from unit.orchestrator.core.failing_services import SLICE_MS, Deployment

# This gives 200 submits per second.
PER_SLICE = 4
# The breaker is disabled, so that the retry budget is tested in isolation.
NO_BREAKER = ServiceLimitsPolicy(breaker=BreakerPolicy(failures=0))


@pytest.mark.parametrize("answer", [None, Status.ERROR, Status.NOT_YET])
def test_a_failing_service_gets_few_retries_and_throughput_recovers_at_once(
    answer: Status | None, occurred
) -> None:
    world = Deployment(policy=NO_BREAKER, per_slice=PER_SLICE)
    world.run(2, "order")
    healthy = world.sent[1]["pay"]
    world.ill = {"pay"}
    world.answer_ill = answer
    world.run(20, "order")
    first_attempts = PER_SLICE * 1_000 // SLICE_MS
    storm = [second["pay"] for second in world.sent[2:22]]
    allowed = first_attempts * 1.1 + BUDGET_PER_S
    # The last term allows for the messages sent in the first and last tick.
    assert sum(storm) <= 20 * allowed + BUDGET_TOKENS_MAX + 2 * PER_SLICE
    assert max(storm) <= allowed + BUDGET_TOKENS_MAX + 2 * PER_SLICE
    # Without a budget, each of these would be retried every second or two.
    assert world.core.open_count > 3_900
    world.ill = set()
    world.run(4, "order")
    # New transactions commit at once.
    assert world.committed("order", 22) >= 0.95 * first_attempts
    world.run(3)
    # The old transactions finish soon afterwards.
    assert world.core.open_count == 0
    assert healthy == 2 * first_attempts
    occurred("retry_storm")


def test_transactions_that_do_not_need_a_stopped_service_continue(occurred) -> None:
    world = Deployment(open_max=1_600, policy=NO_BREAKER, per_slice=PER_SLICE)
    world.run(2, "order", "count")
    world.ill = {"pay"}
    world.run(20, "order", "count")
    offered = PER_SLICE * 1_000 // SLICE_MS
    assert all(world.committed("count", second) >= 0.98 * offered for second in range(1, 22))
    refused = world.told[20]["order", OutcomeStatus.REJECTED]
    assert refused > 0.9 * offered
    assert world.core.open_count <= 1_600
    world.ill = set()
    world.run(5, "order", "count")
    assert world.committed("order", 26) >= 0.95 * offered
    occurred("slow_service")
