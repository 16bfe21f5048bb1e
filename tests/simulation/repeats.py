"""The orders of `purchases`, of which most begin after the backup, and are then submitted again."""

from dataclasses import replace
from functools import cache
from typing import override

from raytx.testing import Options, Simulator
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation.databases.model import with_empty_databases
from simulation.purchases import Purchases, app, plan_of

__all__ = ["plan_of", "simulator"]


class Repeats(Purchases):
    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        # An order that waits for days outlasts its provider's keys.
        signal = rng.pick("signals", (0.6, 1.0, 1.0, 1.0))
        lost = {"spread_ms": 4_000, "restore_after_ms": 60_000}
        return replace(options, transactions=4, decline=0.0, signal=signal, **lost)


@cache
def simulator() -> Simulator:
    return Simulator(Repeats(app, "order"), empty=with_empty_databases(app))
