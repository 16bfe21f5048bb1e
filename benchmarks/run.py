"""Run one plan in this process: `python -m benchmarks.run PLAN RESULT`.

Every run has a process of its own, so that it does not inherit the memory, the threads or the Ray
connection of another one.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import msgspec

from benchmarks.run_plan import ON_DBOS, Measured, Plan, System

_RUNNERS = {
    System.RAYTX: "benchmarks.systems.raytx",
    System.PLAIN_RAY: "benchmarks.systems.plain_ray",
    System.FLOOR: "benchmarks.systems.floor",
} | dict.fromkeys(ON_DBOS, "benchmarks.systems.dbos_workflow")


def run(plan: Plan) -> Measured:
    """Run one plan in this process."""
    module = _RUNNERS[plan.system]
    # Imported here, since each system needs others: Ray would slow the floor down
    measured: Measured = importlib.import_module(module).run(plan)
    return measured


def main() -> None:
    """Read the plan, run it, and write the result."""
    plan = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Plan)
    Path(sys.argv[2]).write_bytes(msgspec.json.encode(run(plan)))


if __name__ == "__main__":
    main()
