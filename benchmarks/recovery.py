"""How soon the shop on Ray recovers from each fault of each actor: `python -m benchmarks.recovery`.

Each actor gets a new deployment, which takes orders at half of its capacity through both kinds of
partition, a freeze and a kill. Every run is audited.
"""

import argparse
import sys
from tempfile import TemporaryDirectory
from typing import Unpack

from benchmarks.paired_runs import say
from raytx.loadgen import LoadOptions, LoadResult, run_load
from raytx.loadgen.results.fault_results import fault_rows

ACTORS = ["inventory", "payment", "shipping", "notification", "shard-0", "log"]
CALM_S = 4
OUTAGE_S = 10
# The time from one fault's end to the beginning of the next.
RECOVERY_S = 14


def timeline(actor: str) -> tuple[list[str], int]:
    """Return the faults of a run, and its length in seconds."""
    faults = []
    at_s = CALM_S
    for kind in ("partition", "partition-replies", "freeze"):
        faults.append(f"{at_s}s..{at_s + OUTAGE_S}s:{kind}={actor}")
        at_s += OUTAGE_S + RECOVERY_S
    return [*faults, f"{at_s}s:kill={actor}"], at_s + OUTAGE_S


def audited_run(**options: Unpack[LoadOptions]) -> LoadResult:
    with TemporaryDirectory() as folder:
        result = run_load(folder, **options)
    if not result.ok:
        sys.exit("; ".join(result.failures))
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("actors", nargs="*", default=ACTORS)
    parser.add_argument("--rate", type=float, help="orders a second, instead of half the capacity")
    arguments = parser.parse_args()
    rate_per_s = arguments.rate
    if rate_per_s is None:
        capacity_per_s = audited_run(concurrency=256, duration_s=10).committed_per_s
        say(f"capacity: {capacity_per_s:.0f} committed orders a second")
        rate_per_s = round(capacity_per_s / 2)
    for actor in arguments.actors:
        faults, duration_s = timeline(actor)
        result = audited_run(rate_per_s=rate_per_s, duration_s=duration_s, at=faults)
        for row in fault_rows(result.timeline):
            say(", ".join(f"{name}: {cell}" for name, cell in row.items()))


if __name__ == "__main__":
    main()
