"""Without each rule that protects a provider's customers, the aimed workloads must fail."""

from contextlib import nullcontext
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from raytx.orchestrator.core.commit import delivery
from raytx.orchestrator.core.policy import calls, locks, parking
from raytx.orchestrator.core.policy.verdicts import Rerun, RuleName, StopReplacing
from raytx.orchestrator.core.recovery import lost_flows
from simulation import invoices, popular_rows, purchases
from simulation.planted import begun_apart

SEEDS_MAX = 400
_complete = delivery._completed
_NEVER_ALONE = patch.object(
    delivery, "_completed", lambda *given: replace(_complete(*given), lost_calls=0)
)


def never_replace(call, step):
    message = f"its steps have been replaced too often: {call.message}"
    return StopReplacing(RuleName.TOO_MANY_CALLS, call.code, message, blamed=step)


# Each bug's first seed only shortens the search.
BUGS = {
    "serialization failures alone": (
        popular_rows,
        patch.object(calls, "_stale_at", lambda _: ""),
        7,
    ),
    "keep changing while it calls": (popular_rows, _NEVER_ALONE, 7),
    "a simulated transient failure": (
        invoices,
        patch.object(parking, "_since_replacement_ms", lambda *_: 0),
        4_202_873,
    ),
    "a sixth time": (
        popular_rows,
        patch.object(locks, "on_wound", lambda *_, **__: Rerun(RuleName.WOUND)),
        3_103_129,
    ),
    "not at rest": (invoices, patch.object(calls, "on_stale_saga_step", never_replace), 0),
    "booked with another request": (
        purchases,
        patch.object(lost_flows, "is_certain", lambda *_: True),
        507,
    ),
}


@pytest.mark.parametrize("sign", BUGS)
def test_a_missing_rule_is_found(sign) -> None:
    workload, bug, first_seed = BUGS[sign]
    simulator = workload.simulator()
    with begun_apart() if workload is purchases else nullcontext():
        with bug:
            runs = (simulator.vary(seed, "") for seed in range(first_seed, first_seed + SEEDS_MAX))
            run = next(run for run in runs if run.violation and sign in run.violation.text)
        assert simulator.vary(run.seed, "").violation is None
