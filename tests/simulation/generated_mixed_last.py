"""The flows of `generated_mixed`, with a database that commits last and a web service."""

from functools import partial

from simulation import generated_mixed

plan_of = generated_mixed.plan_of
simulator = partial(generated_mixed.simulator, has_decider=True)
