"""Run the sides of a comparison alternately, and compute the ratios of their results.

The speed of a shared machine drifts by a factor of two within an hour. The sides therefore run in
the order A B B A, and each ratio is computed from neighbouring runs of one round, so that the drift
cancels out.
"""

import importlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from tempfile import NamedTemporaryFile, TemporaryFile
from typing import NamedTuple

import msgspec

from benchmarks.run_plan import ON_DBOS, LoadKind, Measured, Plan, System
from raytx.testing.disk.sync_shim import temporary_shim

# The time limit for one run.
TIMEOUT_S = 4 * 3_600.0
CLEAN_UP_S = 60.0
_TAIL_LINES = 12

Execute = Callable[[Plan], Measured]
Rounds = dict[str, list[Measured]]
# The module that runs each system. For raytx, there is a module for each scenario.
_RUNNERS: dict[System | LoadKind, str] = {
    System.PLAIN_RAY: "systems.plain_ray",
    System.FLOOR: "systems.floor",
    System.POSTGRES: "smallbank.on_postgres",
    System.POSTGRES_FUNCTIONS: "smallbank.on_postgres",
    **dict.fromkeys(ON_DBOS, "systems.dbos_workflow"),
    LoadKind.SHOP: "systems.raytx",
    LoadKind.SMALLBANK: "smallbank.on_raytx",
    LoadKind.STEPS: "long_flows",
    LoadKind.FALL_ASLEEP: "sleepers",
    LoadKind.BESIDE_SLEEPERS: "sleepers",
    LoadKind.APPROVE: "sleepers",
}


class FailedRunError(Exception):
    """A run ended without a result; the message has the last lines of its output."""


class Ratio(NamedTuple):
    """The ratio of one side's value to another side's, summarized over all rounds."""

    median: float
    least: float
    most: float


def alternate(
    sides: Mapping[str, Plan],
    rounds: int,
    execute: Execute,
    progress: Callable[[str], None] = lambda _: None,
) -> Rounds:
    """Run every side once per round, reversing their order after each round."""
    found: Rounds = {name: [] for name in sides}
    for number in range(rounds):
        names = list(sides)[:: 1 if number % 2 == 0 else -1]
        for name in names:
            measured = execute(sides[name])
            found[name].append(measured)
            progress(
                f"round {number + 1} of {rounds}: {name} {measured.orders_per_s:,.0f} orders/s"
                f"{'' if measured.ok else ', NOT VALID'}"
            )
    return found


def median_of(runs: Sequence[Measured], name: str) -> float | None:
    """Return the median of a value over the runs, or None if the runs did not measure the value."""
    try:
        return median(run.value(name) for run in runs)
    except KeyError:
        return None


def ratio(rounds: Rounds, side: str, base: str, name: str) -> Ratio | None:
    """Divide a side's value by the base side's value in each round.

    Returns None if the value is missing, or if the base side's value is 0.
    """
    try:
        pairs = [
            (a.value(name), b.value(name)) for a, b in zip(rounds[side], rounds[base], strict=True)
        ]
    except KeyError:
        return None
    if not pairs or any(below == 0 for _, below in pairs):
        return None
    quotients = [above / below for above, below in pairs]
    return Ratio(median(quotients), min(quotients), max(quotients))


def all_ok(rounds: Rounds) -> bool:
    return all(run.ok for runs in rounds.values() for run in runs)


def execute(plan: Plan) -> Measured:
    """Run a plan in a new process, which inherits no memory, threads or Ray connection."""
    with (
        NamedTemporaryFile() as result,
        TemporaryFile("w+", errors="replace") as output,
        _environment(plan) as environment,
    ):
        asked = msgspec.json.encode(plan).decode()
        command = [sys.executable, "-m", __spec__.name, asked, result.name]
        # Start a new session, so that the child is interrupted only when this process forwards the
        # signal.
        process = subprocess.Popen(  # noqa: S603 - this module
            command, stdout=output, stderr=output, env=environment, start_new_session=True
        )
        try:
            code = process.wait(TIMEOUT_S)
        except BaseException:
            # Give the child a chance to remove its temporary data.
            process.send_signal(signal.SIGINT)
            process.wait(CLEAN_UP_S)
            raise
        if code or not (encoded := result.read()):
            output.seek(0)
            tail = "".join(output.readlines()[-_TAIL_LINES:])
            raise FailedRunError(f"{plan.system} exited with code {code}:\n{tail}")
        return msgspec.json.decode(encoded, type=Measured)


@contextmanager
def _environment(plan: Plan) -> Iterator[Mapping[str, str]]:
    if plan.sync_delay_ms is None:
        yield os.environ
        return
    with temporary_shim() as shim:
        yield os.environ | shim.environment(delay_ms=plan.sync_delay_ms, records=True)


def run(plan: Plan) -> Measured:
    module = _RUNNERS.get(plan.system) or _RUNNERS[plan.scenario]
    # Import only the selected system, because importing Ray would slow down the floor benchmark.
    measured: Measured = importlib.import_module(f"benchmarks.{module}").run(plan)
    return measured


if __name__ == "__main__":
    _measured = run(msgspec.json.decode(sys.argv[1], type=Plan))
    Path(sys.argv[2]).write_bytes(msgspec.json.encode(_measured))
