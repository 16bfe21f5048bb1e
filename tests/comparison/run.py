"""Compares how the present source treats orders with the best figures so far, in simulated time.

A cell has the commits, the charges, and the seconds until the last commit or intended abort.
"""

# ruff: noqa: T201 - a command

import argparse
import sys
from collections.abc import Iterable, Iterator, Sequence

from tests.comparison.figures import Figures
from tests.comparison.releases import read_recording, run_previous_release, write_recording
from tests.comparison.rows import MIXES, QUICK, ROWS, Releases, present_figures, verdict_of
from tests.earlier_releases import PREVIOUS_VERSION


def main(arguments: Sequence[str] | None = None) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    offered = QUICK if options.quick else ROWS
    rows = [row for row in offered if any(text in row for text in options.text or [""])]
    if not rows:
        parser.error(f"no workload matches; choose from: {'; '.join(offered)}")
    names = list(dict.fromkeys(name for row in rows for name in ROWS[row]))
    releases = read_recording()
    recorded = releases[PREVIOUS_VERSION]
    wanted = [name for name in names if options.rerun or name not in recorded]
    fresh = run_previous_release(wanted) if wanted else {}
    releases[PREVIOUS_VERSION] = recorded | fresh
    problems = []
    if options.record:
        write_recording(releases)
    elif outdated := "; ".join(name for name in fresh if fresh[name] != recorded.get(name)):
        problems.append(f"use --record to renew the figures of {PREVIOUS_VERSION}: {outdated}")
    print(_line("workload", [PREVIOUS_VERSION, "present"]))
    for row in rows:
        problems += _print_row(row, releases)
    if options.each:
        for name in filter(MIXES.__contains__, names):
            print(_line(name, _cells([name], releases)))
    print("", *problems, f"{len(problems)} problems", sep="\n")
    return 1 if problems else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    flags = {
        "--quick": "run only the gate's selection",
        "--each": "also print each random mix",
        "--rerun": "run the previous release even if its figures are recorded",
        "--record": "save the figures for which that release had to run",
    }
    parser.add_argument(
        "text", nargs="*", help="run the workloads whose names contain one of these"
    )
    for flag, effect in flags.items():
        parser.add_argument(flag, action="store_true", help=effect)
    return parser


def _print_row(row: str, releases: Releases) -> list[str]:
    """Print a row of the table, and return its problems."""
    verdict = verdict_of(row, releases)
    notes = {"WORSE": verdict.unaccepted, "accepted": verdict.accepted, "STALE": verdict.stale}
    words = ", ".join(word for word, found in notes.items() if found)
    print(_line(row, [*_cells(ROWS[row], releases), words]), flush=True)
    failures = (f"{name}: {text}" for name in ROWS[row] if (text := present_figures(name).failure))
    return [*(f"{row}: {problem}" for problem in verdict.problems), *failures]


def _cells(names: Sequence[str], releases: Releases) -> Iterator[str]:
    yield _cell([releases[PREVIOUS_VERSION][name] for name in names])
    yield _cell([present_figures(name) for name in names])


def _cell(runs: Sequence[Figures]) -> str:
    commits = sum(len(run.commits_s) for run in runs)
    charges = sum(run.charges for run in runs)
    seconds = sum(max((run.aborts_s, *run.commits_s)) for run in runs)
    failures = sum(bool(run.failure) for run in runs)
    text = f"{commits} / {charges} / {seconds:.0f}"
    return f"{text} ({failures} failed)" if failures else text


def _line(name: str, cells: Iterable[str]) -> str:
    return "  ".join(
        [name.ljust(max(map(len, ROWS))), *(cell.ljust(20) for cell in cells)]
    ).rstrip()


if __name__ == "__main__":
    sys.exit(main())
