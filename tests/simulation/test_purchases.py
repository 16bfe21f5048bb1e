"""Bugs that are planted in the rules for restores, and that the schedules must find."""

from unittest.mock import patch

import pytest

from raytx.orchestrator.core import decisions
from raytx.orchestrator.core.loss_rules import PERMITTED, Evidence
from raytx.orchestrator.wire.receipt_names import OrderName
from raytx.testing.simulation.operations.payments import Payments
from simulation.purchases import simulator

SEEDS_MAX = 1_000
_CANCELS = {Evidence.UNCHECKED: PERMITTED[Evidence.NOT_DUE]}
# Each bug's first seed only shortens the search.
BUGS = {
    "is charged twice": (patch.object(decisions, "left_out", lambda *_: []), 366),
    "ends without its captured payment": (patch.dict(PERMITTED, _CANCELS), 366),
    "commits twice": (
        patch.object(OrderName, "of", lambda begun: OrderName(begun.receipt_identity)),
        13,
    ),
    "its authorization is void": (patch.object(Payments, "has_voided", lambda *_: False), 0),
}


@pytest.mark.parametrize("sign", BUGS)
def test_a_wrong_assumption_about_the_lost_run_is_found(sign) -> None:
    bug, first_seed = BUGS[sign]
    with bug:
        runs = (simulator().vary(seed, "") for seed in range(first_seed, SEEDS_MAX))
        run = next(run for run in runs if run.violation and sign in run.violation[1])
    assert simulator().vary(run.seed, "").violation is None
