"""Finds a few short generated schedules that together reach every situation.

`witnesses.json` is only a cache. Run `python -m tests.simulation.witnesses` to refresh it.
"""

import json
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from raytx.testing.simulation.schedule import Run
from raytx.testing.simulation.search import Case, Search, by_count, run_cases, run_searches
from simulation.engine.observers.situations import Situation
from simulation.hunt import replay_command, run_case

KNOWN = Path(__file__).with_suffix(".json")
SCHEDULES_MAX = 1_500


def witnesses() -> list[Run]:
    """Run the known schedules, and then search until no situation is missing."""
    runs = []
    missing = set(Situation)

    def run_one(seed: int, variation: str) -> Run:
        run = run_case(seed, variation)
        assert run.violation is None, f"{run.violation}\n{replay_command(run)}"
        missing.difference_update(run.reached.situations)
        runs.append(run)
        return run

    for case in json.loads(KNOWN.read_text()):
        run_one(*case)
    chunks = run_searches(by_count([Search(partial(run_cases, run_one), Case(0))], SCHEDULES_MAX))
    while missing:
        assert next(chunks, None), f"never reached: {', '.join(sorted(missing))}"
    return runs


def _refresh() -> None:
    runs = witnesses()
    missing = set(Situation)
    cases = []
    while missing:
        best = max(runs, key=lambda one: len(missing & {*one.reached.situations}) / len(one.trace))
        missing -= {*best.reached.situations}
        cases.append(Case.of(best))
    KNOWN.write_text(json.dumps(cases) + "\n")


if __name__ == "__main__":
    _refresh()
