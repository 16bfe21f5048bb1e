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
    "a simulated transient failure": (
        invoices,
        patch.object(parking, "_since_replacement_ms", lambda *_: 0),
        101_847,
    ),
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


def check_that_search_finds(sign, workload, bug, first_seed) -> None:
    simulator = workload.simulator()
    with bug:
        runs = (simulator.vary(seed, "") for seed in range(first_seed, first_seed + SEEDS_MAX))
        run = next(run for run in runs if run.violation and sign in run.violation.text)
    assert simulator.vary(run.seed, "").violation is None
