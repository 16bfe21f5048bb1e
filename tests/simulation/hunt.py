"""Runs generated schedules until one fails, and prints that schedule after shrinking it."""

# ruff: noqa: T201 - a command prints

import sys
import time
from collections import Counter
from itertools import count
from pathlib import Path

import typer

sys.path.insert(0, str(Path(__file__).parents[1]))

from raytx.orchestrator.definitions.saga import decode_plain
from raytx.testing import tell
from raytx.testing.simulation.schedule import Run
from simulation.generated import plan_of, simulator

# Only SQLite can erase data, but it is several times slower than the stores in memory.
ON_DISK_EVERY = 16


def report(run: Run, *, on_disk: bool = False) -> str:
    run = simulator(on_disk=on_disk).shrink(run)
    inputs = {(one.key, one.saga, decode_plain(one.input)["number"]) for one in run.submits}
    plans = [f"{key}, {saga}: {plan_of(saga, number)}" for key, saga, number in sorted(inputs)]
    faults = f"seed {run.seed}: {run.options}\nwith the faults {run.fired}"
    command = f"replay: python -m tests.simulation.hunt --first-seed {run.seed} --minutes 0"
    return "\n".join([tell(run.trace), *plans, faults, ": ".join(run.violation or ()), command])


def hunt(minutes: float = 1, first_seed: int = 0) -> None:
    """Run at least one schedule, and exit with 1 at the first violation."""
    totals, until_s = Counter[str](), time.monotonic() + 60 * minutes
    for seed in count(first_seed):
        on_disk = seed % ON_DISK_EVERY == ON_DISK_EVERY - 1
        run = simulator(on_disk=on_disk).run(seed)
        if run.violation:
            print(f"seed {seed} fails: {run.violation[1]}", flush=True)
            sys.exit(report(run, on_disk=on_disk))
        totals.update(schedules=1, committed=run.committed, aborted=run.aborted)
        totals.update(faults=len(run.fired))
        if time.monotonic() >= until_s:
            print(f"no violation in seeds {first_seed} to {seed}: {dict(totals)}")
            return


if __name__ == "__main__":
    typer.run(hunt)
