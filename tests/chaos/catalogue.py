"""Check that every row of the failure catalogue has occurred, and show where.

    pytest tests --marks marks.jsonl
    python -m tests.chaos.modes --zombies 2 --json > zombies.json
    python tests/chaos/catalogue.py --marks marks.jsonl --chaos zombies.json
        [--seeds 1500] [--pairs 20] [--workers 1]

Runs random schedules and the short crash sweep on the sagas of the example apps and of the tests.
It then adds the failures that tests marked and that chaos reports counted. `--short` skips the rows
that only a chaos run can cause. The exit code is 1 if a row never occurred and has no documented
reason for that.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from raytx.testing.run_all import CheckPlan, run_all
from simulation.engine.failure_catalogue import REASONS_MAX, ROWS, Marks

SAGAS = (
    "raytx.actors.shop.saga:place_order",
    "raytx.actors.shop.saga:return_items",
    "simulation.trips:book_trip",
)
# The maximum number of sources shown for each row.
SHOWN_MAX = 2
# Maps the counters in a chaos report to catalogue rows.
COUNTED = {"nodes_lost": "node_lost", "zombie_shards": "zombie_shard"}


class Occurrences:
    """The counts of all runs: by row, then by run."""

    def __init__(self) -> None:
        self.by_row: dict[str, dict[str, int]] = {row: {} for row in ROWS}

    def add(self, by: str, counts: Mapping[str, int]) -> None:
        """Add the counts of one run.

        Raises:
            KeyError: the catalogue has no such row.
        """
        for row, times in counts.items():
            found = self.by_row[row]
            found[by] = found.get(by, 0) + times

    def read(self, path: Path) -> None:
        """Add the counts in a file.

        Raises:
            ValueError: a line was not written by `Marks.to_file`.
            KeyError: the catalogue has no such row.
        """
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
            try:
                found = json.loads(line)
                by = str(found["by"])
                counts = {str(row): int(times) for row, times in found["marks"].items()}
            except ValueError, TypeError, KeyError, AttributeError:
                raise ValueError(f"{path}:{number} is no line of marks") from None
            self.add(by, counts)

    def write(self, path: Path) -> None:
        """Append the counts to a file that `read` accepts."""
        for row, runs in self.by_row.items():
            for by, times in runs.items():
                Marks({row: times}).to_file(path, by)

    def missing(self, rows: Iterable[str] | None = None) -> list[str]:
        """Return the rows that never occurred and have no documented reason for that.

        Args:
            rows: the rows to check, or None for all rows.
        """
        asked = set(ROWS if rows is None else rows)
        return [
            number
            for number, row in ROWS.items()
            if number in asked and not self.by_row[number] and not row.reason
        ]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run, read and print; returns the exit code."""
    asked = _arguments(arguments)
    occurrences = Occurrences()
    for path in asked.marks:
        occurrences.read(path)
    for path in asked.chaos:
        occurrences.add(f"chaos run {path.name}", chaos_marks(path).counts)
    held = True
    sagas = SAGAS if asked.seeds else ()
    for saga in sagas:
        plan = CheckPlan(
            saga,
            seeds=asked.seeds,
            pairs=asked.pairs,
            workers=asked.workers,
            parts=("sweep", "simulator"),
        )
        done = run_all(plan)
        held = held and done.ok
        for name, swept in done.sweeps.items():
            occurrences.add(f"sweep of {name}", swept.failures)
        for name, explored in done.explored.items():
            occurrences.add(
                f"{explored.schedules:,} schedules of {name}", explored.reached.failures
            )
    if asked.save:
        occurrences.write(asked.save)
        if held:
            return 0
    Console(file=sys.stdout, width=150).print(_table(occurrences))
    return _verdict(occurrences, held=held, short=asked.short)


def chaos_marks(path: Path) -> Marks:
    """The rows that the report of a chaos run counted; none if the run failed."""
    report = json.loads(path.read_text())
    counted = report["counted"] if report["ok"] else {}
    return Marks({row: counted[name] for name, row in COUNTED.items() if counted.get(name)})


def _arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else "")
    parser.add_argument(
        "--marks",
        type=Path,
        action="append",
        default=[],
        help="a file of marks; may be given again",
    )
    parser.add_argument(
        "--chaos",
        type=Path,
        action="append",
        default=[],
        help="what raytx chaos --json said; again",
    )
    parser.add_argument(
        "--short", action="store_true", help="do without the rows that only chaos runs make"
    )
    parser.add_argument(
        "--seeds",
        type=int,
        default=1_500,
        help="random schedules of each saga; 0 = only read files",
    )
    parser.add_argument(
        "--pairs", type=int, default=20, help="pairs of crashes for each way to end"
    )
    parser.add_argument(
        "--save", type=Path, help="write the marks to this file for a later run, instead of judging"
    )
    parser.add_argument("--workers", type=int, default=1)
    return parser.parse_args(arguments)


def _table(occurrences: Occurrences) -> Table:
    table = Table("row", "what happens", "times", "by")
    for number, row in ROWS.items():
        found = occurrences.by_row[number]
        table.add_row(
            number,
            row.happens,
            f"{sum(found.values()):,}",
            "; ".join(_by(found)) or row.reason or "NEVER",
        )
    return table


def _by(found: dict[str, int]) -> Iterator[str]:
    names = sorted(found, key=lambda name: (-found[name], name))
    yield from (name.removeprefix("tests/") for name in names[:SHOWN_MAX])
    if len(names) > SHOWN_MAX:
        yield f"{len(names) - SHOWN_MAX} more"


def _verdict(occurrences: Occurrences, *, held: bool, short: bool) -> int:
    occurred = [number for number in ROWS if occurrences.by_row[number]]
    excused = [number for number, row in ROWS.items() if row.reason and number not in occurred]
    missing = occurrences.missing()
    left = [number for number in missing if ROWS[number].command] if short else []
    missing = [number for number in missing if number not in left]
    sys.stdout.write(
        f"{len(occurred)} of {len(ROWS)} rows occurred; "
        f"{len(excused)} with a reason why they cannot: {excused}\n"
    )
    if left:
        sys.stdout.write(
            "left to chaos runs: "
            f"{', '.join(f'{number} ({ROWS[number].command})' for number in left)}\n"
        )
    if missing:
        sys.stdout.write(f"never occurred: {', '.join(missing)}\n")
    if not held:
        sys.stdout.write("a guarantee was broken: see raytx test\n")
    return 0 if held and not missing and len(excused) <= REASONS_MAX else 1


if __name__ == "__main__":
    sys.exit(main())
