"""Searches generated schedules, and prints each distinct violation and the situations reached."""

# ruff: noqa: T201 - a command prints

import sys
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Annotated

import typer

sys.path.insert(0, str(Path(__file__).parents[1]))

from raytx.definitions.definition import decode_plain
from raytx.storage.system import processor_count
from raytx.testing import Simulator, tell
from raytx.testing.simulation.schedule import Run
from raytx.testing.simulation.search import Case, Search, by_count, by_time, run_cases, run_searches
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation import (
    generated,
    generated_direct,
    generated_direct_only,
    generated_last,
    generated_last_serializable,
    generated_last_web,
    generated_mixed,
    generated_mixed_last,
    generated_open,
    generated_plain,
    generated_plain_last,
    generated_sql,
    generated_web,
    invoices,
    outages,
    payouts,
    popular_rows,
    purchases,
    repeats,
    subflow_orders,
    transfers,
    waiters,
)
from simulation.engine.observers.situations import Situation, described
from simulation.shortcuts import SHORTCUTS_EVERY, with_shortcuts

# Only SQLite can erase data, but it is about half as fast as the stores in memory.
ON_DISK_EVERY = 32
FOCUSED_ON_DISK_EVERY = 16
# These schedules also have services with databases of their own.
SQL_EVERY = 4
# Each of these workloads gets one seed in 16, by its remainder.
AIMED_EVERY = 16
AIMED = {
    1: generated_open,
    3: transfers,
    4: subflow_orders,
    5: popular_rows,
    7: outages,
    8: generated_mixed,
    9: invoices,
    10: generated_direct_only,
    11: purchases,
    12: waiters,
    13: generated_web,
    14: generated_direct,
}
# Each of these takes every other seed of one of those, by the remainder of 32.
RARELY_AIMED = {
    5: generated_plain,
    6: payouts,
    7: generated_plain_last,
    13: generated_last_web,
    24: generated_mixed_last,
    26: generated_last_serializable,
    27: repeats,
    30: generated_last,
}


def report(run: Run, workload: ModuleType = generated, *, on_disk: bool = False) -> str:
    command = replay_command(run, workload)
    run = _simulator(workload, on_disk=on_disk).shrink(run)
    inputs = {(one.key, one.flow, decode_plain(one.input)["number"]) for one in run.submits}
    plans = [f"{key}, {saga}: {workload.plan_of(saga, n)}" for key, saga, n in sorted(inputs)]
    faults = f"seed {run.seed}: {run.options}\nwith the faults {run.fired}"
    return "\n".join([tell(run.trace), *plans, faults, ": ".join(run.violation or ()), command])


def replay_command(run: Run, workload: ModuleType | None = None) -> str:
    flags = Case.of(run).flags
    if workload not in (None, _workload_of(run.seed)):
        flags += f" --only {workload.__name__.rpartition('.')[2]}"
    return f"replay: python -m tests.simulation.hunt {flags} --minutes 0"


def _is_on_disk(seed: int) -> bool:
    if generated.is_focused(seed):
        return seed % FOCUSED_ON_DISK_EVERY == 0
    return seed % ON_DISK_EVERY == ON_DISK_EVERY - 1


def _workload_of(seed: int, only: str = "") -> ModuleType:
    if only:
        return import_module(f"simulation.{only}")
    if workload := RARELY_AIMED.get(seed % (2 * AIMED_EVERY)):
        return workload
    return AIMED.get(seed % AIMED_EVERY, generated_sql if seed % SQL_EVERY == 2 else generated)


def _simulator(workload: ModuleType, *, on_disk: bool) -> Simulator:
    return generated.simulator(on_disk=on_disk) if workload is generated else workload.simulator()


def run_case(seed: int, variation: str = "", only: str = "") -> Run:
    simulator = _simulator(_workload_of(seed, only), on_disk=_is_on_disk(seed))
    options = replace(simulator.workload.draw(SeededRandom(seed)), variation=variation)
    has_shortcuts = seed % SHORTCUTS_EVERY == SHORTCUTS_EVERY - 1
    return simulator.run(seed, with_shortcuts(options) if has_shortcuts else options)


def new_search(first: Case, only: str = "") -> Search:
    run = partial(run_cases, partial(run_case, only=only))
    return Search(run, first, generated_sql.app.by_service)


def hunt(
    *,
    minutes: float = 1,
    schedules: Annotated[int, typer.Option(help="Run this many, however long they take.")] = 0,
    first_seed: int = 0,
    variation: Annotated[str, typer.Option(help="Of the first schedule.")] = "",
    only: Annotated[str, typer.Option(help="One workload, such as subflow_orders.")] = "",
    workers: Annotated[int, typer.Option(help="Processes; 0 is one for each core.")] = 0,
    keep_going: Annotated[bool, typer.Option(help="Go on after a violation.")] = True,
    shrink: Annotated[bool, typer.Option(help="Shrink and print failing schedules.")] = True,
) -> None:
    """Run at least one schedule, and exit with 1 if any fails."""
    search = new_search(Case(first_seed, variation), only)
    told = 0
    is_timed = minutes and not schedules
    found = search.explored
    chunks = by_time([search], minutes) if is_timed else by_count([search], schedules or 1)
    for _ in run_searches(chunks, workers or processor_count()):
        for run in list(search.findings.values())[told:]:
            told += 1
            print(f"seed {run.seed} fails after {found.cpu_s:.0f} CPU s:", ": ".join(run.violation))
            print(replay_command(run, _workload_of(run.seed, only)), flush=True)
        if told and not keep_going:
            break
    print(described(found.reached))
    situations = found.reached.situations
    print(
        f"{found.schedules + found.idle:,} schedules in {found.cpu_s:.0f} CPU s: "
        f"{found.committed:,} committed, {found.aborted:,} aborted, {found.faults:,} faults, "
        f"{situations[Situation.REDRIVEN]:,} redrives "
        f"({situations[Situation.REDRIVEN_IN_DOUBT]:,} in doubt after a restore), "
        f"{situations[Situation.SUBFLOW_DO]:,} tries of a subflow's do and "
        f"{situations[Situation.SUBFLOW_UNDO]:,} of its undo "
        f"({situations[Situation.SUBFLOW_OLD]:,} beyond the retention, "
        f"{situations[Situation.SUBFLOW_REDRIVEN]:,} in redrives, "
        f"{situations[Situation.SUBFLOW_RESUBMITTED]:,} lost parents submitted again); "
        f"{search.failures} failed, with {told} distinct violations",
        flush=True,
    )
    if shrink:
        for run in search.findings.values():
            text = report(run, _workload_of(run.seed, only), on_disk=_is_on_disk(run.seed))
            print(f"\n{text}", flush=True)
    sys.exit(1 if told else 0)


if __name__ == "__main__":
    typer.run(hunt)
