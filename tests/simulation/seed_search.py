"""Searches for the first schedule that shows a planted bug or a rare situation.

`first_seeds.json` is only a cache, with the seed that each test tries first. The long forms ignore
it. Run the tests with `RAYTX_SAVE_SEEDS=1` to refresh it.
"""

import json
import os
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from itertools import chain
from pathlib import Path
from unittest.mock import patch

from raytx.testing.simulation.schedule import Run
from raytx.testing.simulation.seeded_random import SeededRandom
from samples import sample

FIRST_SEEDS = Path(__file__).with_name("first_seeds.json")
SEEDS_MAX = 1_500

# Runs the schedule of a seed.
type Schedules = Callable[[int], Run]


def find_bug(bug: AbstractContextManager[object], schedules: Schedules, text: str = "") -> Run:
    """Return a run that reports the text with the bug, and require it to pass without the bug."""
    with bug:
        found = first_run(schedules, lambda run: run.violation and text in run.violation.text)
    violation = schedules(found.seed).violation
    assert violation is None, f"seed {found.seed} also fails without the bug: {violation}"
    return found


def pass_until(schedules: Schedules, has_occurred: Callable[[Run], object]) -> Run:
    """Require schedules to pass, and return the first one in which the situation has occurred."""

    def has_passed_with_it(run: Run) -> object:
        assert run.violation is None, f"seed {run.seed}: {run.violation}"
        return has_occurred(run)

    return first_run(schedules, has_passed_with_it)


def first_run(schedules: Schedules, is_wanted: Callable[[Run], object]) -> Run:
    """Try the running test's remembered seed, and then all others."""
    running = os.environ["PYTEST_CURRENT_TEST"].removeprefix("tests/").removesuffix(" (call)")
    # In a run with several processes, the test's id ends with the name of its group.
    test, _, _ = running.partition("@tests/")
    first = sample(_first_seeds().get(test, 0), long=0)
    for seed in chain([first], (seed for seed in range(SEEDS_MAX) if seed != first)):
        run = schedules(seed)
        if is_wanted(run):
            if os.environ.get("RAYTX_SAVE_SEEDS"):
                _save(test, seed)
            return run
    raise AssertionError(f"none of {SEEDS_MAX} schedules has what the test searches for")


def fixed_draws(
    *, lowest: Collection[str] = (), highest: Collection[str] = ()
) -> AbstractContextManager[object]:
    """Aim a search: these kinds of random choice always give their lowest or highest value.

    For `SeededRandom.pick`, those are the first and the last option.
    """
    between = SeededRandom.between

    def fixed(rng: SeededRandom, kind: str, low: int, high: int) -> int:
        if kind in lowest:
            return low
        return high if kind in highest else between(rng, kind, low, high)

    return patch.object(SeededRandom, "between", fixed)


def _first_seeds() -> dict[str, int]:
    seeds: dict[str, int] = json.loads(FIRST_SEEDS.read_text())
    return seeds


def _save(test: str, seed: int) -> None:
    seeds = {name: first for name, first in (_first_seeds() | {test: seed}).items() if first}
    FIRST_SEEDS.write_text(json.dumps(seeds, indent=1, sort_keys=True) + "\n")
