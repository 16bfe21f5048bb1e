"""Without each rule that protects a provider's customers, the aimed workloads must fail."""

from unittest.mock import patch

import pytest

from raytx.orchestrator.core.commit import parking
from raytx.orchestrator.core.flows import driver
from raytx.orchestrator.core.sagas.replacements import SagaReplacements
from simulation import invoices, popular_rows, purchases

SEEDS_MAX = 400
_NEVER_ALONE = patch.object(driver.FlowDriver, "lost_calls", lambda *_: 0)
# Each bug's first seed only shortens the search.
BUGS = {
    "serialization failures alone": (
        popular_rows,
        patch.object(driver, "stale_databases", lambda _: []),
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
        patch.object(driver.FlowDriver, "victim_pause_ms", lambda *_: 0),
        3_101_941,
    ),
    "not at rest": (invoices, patch.object(SagaReplacements, "propose", lambda *_: False), 0),
    "booked with another request": (
        purchases,
        patch.object(driver, "is_certain", lambda *_: True),
        507,
    ),
}


@pytest.mark.parametrize("sign", BUGS)
def test_a_missing_rule_is_found(sign) -> None:
    workload, bug, first_seed = BUGS[sign]
    with bug:
        runs = (
            workload.simulator().vary(seed, "")
            for seed in range(first_seed, first_seed + SEEDS_MAX)
        )
        run = next(run for run in runs if run.violation and sign in run.violation[1])
    assert workload.simulator().vary(run.seed, "").violation is None
