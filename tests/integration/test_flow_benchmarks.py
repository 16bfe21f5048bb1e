"""The lock and flow benchmarks complete with valid results; timings are not checked."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from benchmarks import comparisons
from benchmarks.paired_runs import execute
from benchmarks.run_plan import LoadKind, Plan, System

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("system", [System.RAYTX, System.POSTGRES])
@pytest.mark.usefixtures("postgres_installed")
def test_smallbank_conserves_money_under_contention(system: System) -> None:
    measured = execute(
        Plan(system=system, scenario=LoadKind.SMALLBANK, orders=100, customers=5, concurrency=4)
    )
    assert (measured.ok, measured.orders) == (True, 100), measured.notes
    assert measured.committed + measured.figures["business_aborts"] == 100


def test_sleepers_are_placed_and_commit_after_a_restart(request) -> None:
    undo = ExitStack()
    request.addfinalizer(undo.close)
    asked = comparisons.BenchmarkOptions(name="sleepers", orders=5, sleepers=20)
    comparison = comparisons.sleepers(asked, undo)
    placed = execute(comparison.first["place 20 sleepers"])
    assert placed.ok, placed.notes
    approved = execute(comparison.last["approve 20 sleepers"])
    assert (approved.ok, approved.committed) == (True, 20), approved.notes
