"""Runs schedules that must keep every guarantee."""

from __future__ import annotations

import pytest

from raytx.testing import Simulator, explore, tell


def run_clean(simulator: Simulator, seeds: range) -> None:
    explored = explore(simulator, seeds)
    if explored.violation is not None:
        run = simulator.shrink(explored.violation)
        pytest.fail(f"seed {run.seed}: {run.options}\n{tell(run.trace)}\n{run.violation}")
    assert explored.committed > 0
