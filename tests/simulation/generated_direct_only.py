"""Generated workloads whose databases have only direct steps. Such a flow starts early."""

from functools import cache, partial

from raytx.testing import Simulator
from simulation import generated_direct
from simulation.generated import LOCKING

plan_of = partial(generated_direct.plan_of, locking=LOCKING)


@cache
def simulator() -> Simulator:
    return generated_direct.DirectWorkload(generated_direct.DirectTables, plan_of).simulator()
