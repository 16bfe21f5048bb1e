"""An outage of one service costs few charges, and keeps nobody else waiting for long."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from raytx.actors.runtime.databases.protocol.sweeper import Sweeper
from raytx.actors.runtime.databases.web import outcomes
from raytx.orchestrator.core.flows import unanswered_steps
from raytx.orchestrator.core.policy import failures, locks
from raytx.orchestrator.core.state.execution import Execution
from raytx.shared_policy import call_budget
from raytx.testing import Options
from raytx.testing.simulation.fault_options import OVERTIME_MS
from simulation import outages
from simulation.generated import BLOCK


def problem(plan, outage_s=10):
    options = Options(transactions=1, first_example=BLOCK * outages.PLANS.index(plan), spread_ms=0)
    times = {"phase_ms": outage_s * 1_000, "deadline_ms": outage_s * 2_000 + 10_000}
    run = outages.simulator().run(1, replace(options, overtime_ms=OVERTIME_MS, **times))
    return run.violation.text if run.violation else ""


@pytest.mark.parametrize("plan", outages.PLANS, ids=" ".join)
def test_an_order_outlasts_an_outage(plan):
    assert problem(plan) == ""


@pytest.mark.parametrize(
    ("rule", "plan", "outage_s", "sign"),
    [
        ((outcomes, "settled", lambda found, _: found), ("site", "charge"), 10, "charges"),
        ((Sweeper, "_note_programs", lambda *_: None), ("shop", "no charge"), 10, "waited"),
        ((Execution, "note_call_after_sql", lambda *_: None), ("shop", "charge"), 10, "charges"),
        ((call_budget.CallBudget, "pause_ms", 0), ("yielding_site", "charge"), 20, "sixth time"),
        ((locks, "LAST_TRY_PARTS", 10**9), ("yielding_site", "charge"), 30, "ended"),
        ((locks, "STALL_MS_MAX", 10**9), ("site", "charge"), 70, "waited"),
        ((failures, "OUTAGE_MS_MAX", 10**9), ("site", "no caller"), 70, "waited"),
        ((unanswered_steps, "ANY_REQUEST", b"?"), ("site", "fallback"), 10, "E_FINGERPRINT"),
    ],
)
def test_each_rule_is_needed(rule, plan, outage_s, sign):
    assert problem(plan, outage_s) == ""
    with patch.object(*rule):
        assert sign in problem(plan, outage_s)
