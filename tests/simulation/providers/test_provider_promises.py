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
from simulation.planted import begun_apart

SEEDS_MAX = 400
_for_sql = commands._for_sql
_NEVER_ALONE = patch.object(
    commands, "_for_sql", lambda *given: changed(_for_sql(*given), lost_calls=0)
)
_ALWAYS_CERTAIN = patch.object(lost_flows, "is_certain", lambda *_: True)


def never_replace(call, step):
    message = f"its steps have been replaced too often: {call.message}"
    return StopReplacing(RuleName.TOO_MANY_CALLS, call.code, message, blamed=step)


# Each bug's first seed only shortens the search.
BUGS = {
    "keep changing while it calls": (popular_rows, _NEVER_ALONE, 16),
    "not at rest": (invoices, patch.object(calls, "on_stale_saga_step", never_replace), 0),
    "booked with another request": (purchases, _ALWAYS_CERTAIN, 10),
}


@pytest.mark.parametrize("sign", BUGS)
def test_a_missing_rule_is_found(sign) -> None:
    check_that_search_finds(sign, *BUGS[sign])


def test_a_missing_rule_is_found_in_a_backup_that_has_only_begun() -> None:
    with begun_apart():
        check_that_search_finds("booked with another request", purchases, _ALWAYS_CERTAIN, 507)


def test_a_missing_count_of_serialization_failures_is_found() -> None:
    """Losers that stand in a line lose too rarely to need that count, so there is no line here."""
    uncounted = patch.object(call_budget, "_stale_at", lambda _: "")
    with patch.object(RerunLines, "admit", lambda *_: False):
        check_that_search_finds("serialization failures alone", popular_rows, uncounted, 44)


def test_a_long_pause_for_retries_that_replace_nothing_is_found() -> None:
    """Only about one random mixture in 2,000 shows this, so the search keeps to such a mixture."""
    outage = {"call_outage_ms": 15_000, "transient": 0.5, "restore_after_ms": 60_000}
    messages = {"lose": 0.1, "delay_ms": 300, "late_ms": 12_000, "hang": 0.1, "strikes": 0.2}
    work = {"mix": 0.5, "signal": 1.0, "delays": 0.5, "random_limits": 0.5, "inline": 0.5}
    cluster = {"reshard": True, "handover": True, "followers": 2, "overtime_ms": 60_000}
    options = Options(transactions=3, phase_ms=1_500, **outage, **messages, **work, **cluster)
    simulator = invoices.simulator()
    with patch.object(parking, "_since_replacement_ms", lambda *_: 0):
        runs = (simulator.run(seed, options) for seed in range(SEEDS_MAX))
        run = next(run for run in runs if run.violation)
    assert "a simulated transient failure" in run.violation.text
    assert simulator.run(run.seed, options).violation is None


def check_that_search_finds(sign, workload, bug, first_seed) -> None:
    simulator = workload.simulator()
    with bug:
        runs = (simulator.vary(seed, "") for seed in range(first_seed, first_seed + SEEDS_MAX))
        run = next(run for run in runs if run.violation and sign in run.violation.text)
    assert simulator.vary(run.seed, "").violation is None
