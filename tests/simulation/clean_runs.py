"""Runs schedules that must keep every guarantee."""

from __future__ import annotations

import pytest

from raytx.testing import Simulator, explore, tell
from raytx.testing.simulation.simulator import Explored

SEEDS_MAX = 60


def run_clean(simulator: Simulator, count: int, *, aborts_min: int = 0) -> Explored:
    """Run `count` schedules, and further ones if those have had too few commits or aborts."""
    commits_min = max(aborts_min, 1)

    def is_enough(explored: Explored) -> bool:
        has_outcomes = explored.committed >= commits_min and explored.aborted >= aborts_min
        return has_outcomes and explored.schedules + explored.idle >= count

    explored = explore(simulator, range(SEEDS_MAX), until=is_enough)
    if explored.violation is not None:
        run = simulator.shrink(explored.violation)
        pytest.fail(f"seed {run.seed}: {run.options}\n{tell(run.trace)}\n{run.violation}")
    assert is_enough(explored)
    return explored
