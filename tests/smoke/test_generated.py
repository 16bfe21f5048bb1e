"""A few generated schedules, which must keep every guarantee."""

from dataclasses import replace

import pytest

from raytx.testing.simulation.seeded_random import SeededRandom
from simulation.generated import simulator


@pytest.mark.parametrize("seed", range(10))
def test_a_generated_schedule_keeps_every_guarantee(seed: int) -> None:
    drawn = simulator().workload.draw(SeededRandom(seed))
    run = simulator().run(seed, replace(drawn, transactions=min(drawn.transactions, 8)))
    assert run.violation is None, f"seed {seed}: {run.options}"
