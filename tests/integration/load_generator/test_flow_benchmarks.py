"""The benchmark of sleeping flows completes with valid results; timings are not checked."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from benchmarks import comparisons
from benchmarks.paired_runs import execute

pytestmark = pytest.mark.slow


def test_sleepers_are_placed_and_commit_after_a_restart(request) -> None:
    undo = ExitStack()
    request.addfinalizer(undo.close)
    asked = comparisons.BenchmarkOptions(name="sleepers", orders=5, sleepers=20)
    comparison = comparisons.sleepers(asked, undo)
    placed = execute(comparison.first["place 20 sleepers"])
    assert placed.ok, placed.notes
    approved = execute(comparison.last["approve 20 sleepers"])
    assert (approved.ok, approved.committed) == (True, 20), approved.notes
