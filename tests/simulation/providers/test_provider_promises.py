"""Without each rule that protects a provider's customers, the aimed workloads must fail."""

from unittest.mock import patch

import pytest

from command_terms import changed
from raytx.actors.runtime.databases.protocol.rerun_lines import RerunLines
from raytx.orchestrator.core.commit import commands
from raytx.orchestrator.core.policy import calls, parking
from raytx.orchestrator.core.policy.verdicts import RuleName, StopReplacing
from raytx.orchestrator.core.recovery import lost_flows
from raytx.shared_policy import call_budget
from raytx.testing import Options
from simulation import invoices, popular_rows, purchases
from simulation.planted import BEGUN_WRITES
from simulation.seed_search import find_bug, fixed_draws

_for_sql = commands._for_sql
_NEVER_ALONE = patch.object(
    commands, "_for_sql", lambda *given: changed(_for_sql(*given), lost_calls=0)
)
_ALWAYS_CERTAIN = patch.object(lost_flows, "is_certain", lambda *_: True)


def never_replace(call, step):
    message = f"its steps have been replaced too often: {call.message}"
    return StopReplacing(RuleName.TOO_MANY_CALLS, call.code, message, blamed=step)


BUGS = {
    "keep changing while it calls": (popular_rows, _NEVER_ALONE),
    "not at rest": (invoices, patch.object(calls, "on_stale_saga_step", never_replace)),
}


@pytest.mark.parametrize("sign", BUGS)
def test_a_missing_rule_is_found(sign) -> None:
    workload, bug = BUGS[sign]
    find_bug(bug, workload.simulator().run, sign)


@pytest.mark.parametrize("begun", BEGUN_WRITES)
def test_a_request_that_changes_in_a_restore_is_found(begun) -> None:
    waits_and_prices = 129
    options = Options(
        first_example=waits_and_prices,
        signal=1.0,
        phase_ms=500,
        delay_ms=10,
        restore_after_ms=60_000,
    )
    draws = fixed_draws(
        lowest=["backup", "backup after", "reaction"], highest=["disaster", "cancels"]
    )
    orders = purchases.simulator_without_database()
    with BEGUN_WRITES[begun](), draws:
        find_bug(
            _ALWAYS_CERTAIN, lambda seed: orders.run(seed, options), "booked with another request"
        )


def test_a_missing_count_of_serialization_failures_is_found() -> None:
    """Losers that stand in a line lose too rarely to need that count, so there is no line here."""
    uncounted = patch.object(call_budget, "_stale_at", lambda _: "")
    with patch.object(RerunLines, "admit", lambda *_: False):
        find_bug(uncounted, popular_rows.simulator().run, "serialization failures alone")


def test_a_long_pause_for_retries_that_replace_nothing_is_found() -> None:
    """Only about one random mixture in 2,000 shows this, so the search keeps to such a mixture."""
    outage = {"call_outage_ms": 15_000, "transient": 0.5, "restore_after_ms": 60_000}
    messages = {"lose": 0.1, "delay_ms": 300, "late_ms": 12_000, "hang": 0.1, "strikes": 0.2}
    work = {"mix": 0.5, "signal": 1.0, "delays": 0.5, "random_limits": 0.5, "inline": 0.5}
    cluster = {"reshard": True, "handover": True, "followers": 2, "overtime_ms": 60_000}
    options = Options(transactions=3, phase_ms=1_500, **outage, **messages, **work, **cluster)
    simulator = invoices.simulator()
    bug = patch.object(parking, "_since_replacement_ms", lambda *_: 0)
    run = find_bug(bug, lambda seed: simulator.run(seed, options))
    assert "a simulated transient failure" in run.violation.text
