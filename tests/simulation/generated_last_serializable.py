"""Like `generated_last`, but the serializable database commits last in the first release."""

from functools import cache

from raytx.testing import Simulator
from simulation import generated_last

plan_of = generated_last.plan_of


@cache
def simulator() -> Simulator:
    return generated_last.LastWorkload("south", "north", "").simulator()
