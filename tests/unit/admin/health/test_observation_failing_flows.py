"""Which recent decisions make a saga count as failing."""

import pytest

from raytx.admin.health.observation import FailingFlow, failing_flows
from raytx.wire.statuses import ActorStatus, read_status

NOW_MS = 10_000_000


def shard(age_ms: int = 0, **codes: list[str]) -> ActorStatus:
    recent = {
        saga: [[NOW_MS - age_ms, code, f"{age_ms}-{code}"] for code in some]
        for saga, some in codes.items()
    }
    return read_status({"recent_decisions": recent})


def test_a_rare_saga_is_judged_by_itself_across_all_shards() -> None:
    statuses = [
        shard(1, order=[""] * 100, refund=["E_FLOW_FAILED", ""]),
        shard(2, refund=["E_TIMEOUT", "E_FLOW_FAILED"]),
        ActorStatus(name="log"),
    ]
    expected = FailingFlow(
        "refund",
        failed=3,
        decided=4,
        codes=["E_FLOW_FAILED", "E_TIMEOUT"],
        example="1-E_FLOW_FAILED",
    )
    assert list(failing_flows(statuses, NOW_MS)) == [expected]


@pytest.mark.parametrize(
    "status",
    [
        shard(order=["DECLINED", "E_CANCELLED", "E_TOO_LITTLE", "E_HELD", "E_WAIT_TIMEOUT"]),
        shard(order=["E_TIMEOUT"] * 5 + [""] * 95),
        shard(15 * 60_000, order=["E_FLOW_FAILED"]),
    ],
)
def test_business_outcomes_and_rare_or_old_failures_do_not_count(status: ActorStatus) -> None:
    assert list(failing_flows([status], NOW_MS)) == []
