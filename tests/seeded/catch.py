"""Runs the checks on a seeded bug: random schedules, a scenario, or the conformance suite."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from functools import cache

from conformance.engines import SqliteEngine
from conformance.log_batches import run_log
from raytx.orchestrator.runtime.app import load_app
from raytx.orchestrator.testing import Options, Scenario, Simulator, Workload, given
from seeded.patching import Bug
from seeded.trips import app as trips
from simulation.checkout import app as checkout
from simulation.shop_with_providers import strict_shop

LOG_SEEDS_MAX = 50
SCHEDULES = ("order", "trip", "purchase", "providers")


@dataclass(frozen=True)
class Caught:
    """What became of the hunt for one bug.

    Attributes:
        seed: that caught it, -1 where none did.
        tried: how many seeds.
        by: the guarantee's letter and what was found; empty where it escaped.
    """

    bug: Bug
    seed: int
    tried: int
    by: str
    seconds: float


@cache
def simulator(workload: str) -> Simulator:
    """The simulator of a workload; the unchanged product creates its seed data."""
    if workload == "trip":
        return Simulator(Workload(trips, "trip"))
    if workload == "providers":
        return Simulator(Workload(strict_shop(), "place_order"))
    if workload == "purchase":
        return Simulator(Workload(checkout, "buy"))
    return Simulator(Workload(load_app("actors.orders:app"), "place_order"))


def hunt(bug: Bug, seeds: Iterable[int], options: Options | None = None) -> Caught:
    """Run the changed product until something catches it.

    Args:
        bug: the change.
        seeds: schedules to be tried.
        options: what may happen in them, instead of what each seed draws.
    """
    if bug.workload == "log":
        return _hunt_log(bug)
    if bug.workload == "blackout":
        return _hunt_blackout(bug)
    tried, count = simulator(bug.workload), 0
    began = time.perf_counter()
    with bug.applied():
        for seed in seeds:
            count += 1
            violation = tried.run(seed, options).violation
            if violation is not None:
                by = f"{violation[0]}: {violation[1].splitlines()[0]}"
                return Caught(bug, seed, count, by, time.perf_counter() - began)
    return Caught(bug, -1, count, "", time.perf_counter() - began)


def blackout() -> Scenario:
    """A service dies between write and sync, restarts and answers; then the power fails."""
    app = load_app("actors.orders:app")
    order = given(app).submitted("place_order", app.saga("place_order").sample(0))
    dies = order.crash("inventory", "between write and sync")
    return dies.crash("inventory", "on receiving", what="commands", nth=3, power=True)


def _hunt_blackout(bug: Bug) -> Caught:
    began = time.perf_counter()
    by = ""
    with bug.applied():
        try:
            blackout().run()
        except AssertionError as error:
            by = f"scenario: {str(error).splitlines()[0]}"
    return Caught(bug, 0 if by else -1, 1, by, time.perf_counter() - began)


def _hunt_log(bug: Bug) -> Caught:
    began = time.perf_counter()
    with bug.applied():
        for seed in range(LOG_SEEDS_MAX):
            try:
                with closing(SqliteEngine()) as engine:
                    run_log(engine, seed)
            except AssertionError as error:
                by = f"conformance suite: {next(iter(str(error).splitlines()), '')}"
                return Caught(bug, seed, seed + 1, by, time.perf_counter() - began)
    return Caught(bug, -1, LOG_SEEDS_MAX, "", time.perf_counter() - began)
