"""The workloads of `generated_plain`, in which one database commits last."""

from functools import partial

from simulation import generated_plain

plan_of = generated_plain.plan_of
simulator = partial(generated_plain.simulator, "north")
