"""Tries seeds on every seeded bug until one catches it, then the same seeds without the bugs.

    python -m tests.seeded.hunt [--seeds-max 50000] [--only NAME] [--save]
    python -m tests.seeded.hunt --refresh [--only NAME]

Prints, for each bug, the check that caught it and the number of seeds and seconds that this took.
Exits with 1 if a bug escapes, or if the unchanged product breaks a guarantee. `--save` stores the
seeds that the short pytest version starts with. `--refresh` finds and saves a new schedule only for
bugs whose known schedule no longer works. It starts with the known options, so it is quick.
"""

# ruff: noqa: T201 - a command prints

from __future__ import annotations

import argparse
import statistics
import sys
from pathlib import Path

# This lets the script run from any directory.
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from seeded.bugs import BUGS
from seeded.catch import (
    SCHEDULES,
    Caught,
    hunt,
    hunt_again,
    known_schedules,
    save_schedule,
    simulator,
)
from seeded.patching import Bug


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds-max", type=int, default=50_000)
    parser.add_argument("--only", default="", help="bugs whose name contains this")
    parser.add_argument("--save", action="store_true")
    parser.add_argument("--refresh", action="store_true")
    arguments = parser.parse_args()
    if arguments.refresh:
        bugs = [bug for bug in BUGS if arguments.only in bug.name and bug.workload in SCHEDULES]
        return _refresh(bugs, range(arguments.seeds_max))
    caught = []
    for bug in BUGS:
        if arguments.only in bug.name:
            caught.append(hunt(bug, range(arguments.seeds_max)))
            _print(caught[-1])
            if arguments.save:
                _save(caught[-1])
    found = [one.tried for one in caught if one.by]
    escaped = [one.bug.name for one in caught if not one.by]
    median = statistics.median(found or [0])
    most = max(found, default=0)
    print(f"{len(found)} of {len(caught)} caught; seeds: median {median:g}, most {most}")
    print("escaped:", ", ".join(escaped) or "none")
    seeds = max((one.tried for one in caught if one.bug.workload in SCHEDULES), default=0)
    clean = [_is_clean(workload, seeds) for workload in SCHEDULES]
    return 0 if not escaped and all(clean) else 1


def _print(one: Caught) -> None:
    print(
        f"{one.bug.name:46} {one.bug.workload:5} {one.tried:6} {one.seconds:7.1f} s  "
        f"{one.by[:120] or 'ESCAPED'}",
        flush=True,
    )


def _save(one: Caught) -> None:
    if one.options is not None:
        save_schedule(one.bug.name, one.seed, one.options)


def _refresh(bugs: list[Bug], seeds: range) -> int:
    known = known_schedules()
    escaped = 0
    for bug in bugs:
        one = hunt_again(bug, known.get(bug.name))
        untried = iter(seeds)
        if not one.by:
            one = hunt(bug, untried)
        # A schedule that also fails without the seeded bug has found a real bug, and proves nothing
        # here.
        while one.by and (real := simulator(bug.workload).run(one.seed, one.options).violation):
            print(f"{bug.workload}: the unchanged product, seed {one.seed} {one.options}: {real}")
            one = hunt(bug, untried)
        escaped += not one.by
        if (one.seed, one.options) != known.get(bug.name):
            _print(one)
            _save(one)
    return 1 if escaped else 0


def _is_clean(workload: str, seeds: int) -> bool:
    for seed in range(seeds):
        violation = simulator(workload).run(seed).violation
        if violation is not None:
            guarantee, text = violation
            print(f"{workload}: the unchanged product, seed {seed}: {guarantee}: {text}")
            return False
    print(f"{workload}: the unchanged product breaks nothing in {seeds} seeds")
    return True


if __name__ == "__main__":
    sys.exit(main())
