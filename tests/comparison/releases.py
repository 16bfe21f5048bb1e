"""Keeps the best figures so far in one recording, and measures the previous release for it."""

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import raytx
from tests.comparison.figures import Figures
from tests.comparison.rows import EVERY_WORKLOAD, ROWS, Releases, present_figures
from tests.earlier_releases import PREVIOUS, PREVIOUS_VERSION

RECORDING = Path(__file__).with_name("recorded.jsonl")
_ROOT = Path(__file__).resolve().parents[2]
_SOURCE = ("actors", "loadgen", "orchestrator", "raytx")


def read_recording(path: Path = RECORDING) -> dict[str, dict[str, Figures]]:
    """Leave out the figures of workloads that have changed or gone since the recording."""
    return _decoded(path.read_text(encoding="utf-8"))


def write_recording(releases: Releases, path: Path = RECORDING) -> None:
    lines = (
        _encoded(release, name, figures[name])
        for release, figures in best_of(releases).items()
        for name in EVERY_WORKLOAD
        if name in figures
    )
    path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def best_of(releases: Releases) -> Releases:
    """Drop a release's figures for a row if another's reveal every loss that they would.

    The previous release keeps all of its figures.
    """
    best = {release: {} for release in releases}
    best[PREVIOUS_VERSION] = dict(releases[PREVIOUS_VERSION])
    for names in ROWS.values():
        for release in _best_at(names, releases):
            best[release].update((name, releases[release][name]) for name in names)
    return best


def _best_at(names: Sequence[str], releases: Releases) -> Iterator[str]:
    kept: list[Mapping[str, Figures]] = []
    for release in dict.fromkeys([PREVIOUS_VERSION, *releases]):
        figures = releases[release]
        if any(name not in figures for name in names):
            continue
        if not any(all(_covers(other[name], figures[name]) for name in names) for other in kept):
            kept.append(figures)
            yield release


def _covers(strict: Figures, other: Figures) -> bool:
    # A failed run is left out of a row's totals, and delays are compared at the lesser number of
    # commits. So only runs that agree in both can stand in for each other.
    if (bool(strict.failure), len(strict.commits_s)) != (bool(other.failure), len(other.commits_s)):
        return False
    costs = ((run.charges, run.aborts_s, *run.commits_s) for run in (strict, other))
    return all(least <= cost for least, cost in zip(*costs, strict=True))


def run_previous_release(names: Iterable[str]) -> dict[str, Figures]:
    """Run workloads on that release's source, with the present dependencies. This needs git."""
    with TemporaryDirectory(prefix="raytx-release-") as folder:
        export = ["git", "archive", PREVIOUS, *_SOURCE]
        archive = subprocess.run(export, cwd=_ROOT, check=True, stdout=subprocess.PIPE).stdout
        subprocess.run(["tar", "-x"], cwd=folder, check=True, input=archive)
        # `-m` puts the current directory first on the path, so the release hides the present raytx.
        command = [sys.executable, "-m", "tests.comparison.releases", *names]
        environment = os.environ | {"PYTHONPATH": str(_ROOT)}
        lines = subprocess.check_output(command, cwd=folder, env=environment, text=True)
    return _decoded(lines)[PREVIOUS_VERSION]


def _encoded(release: str, name: str, figures: Figures) -> str:
    fingerprint = EVERY_WORKLOAD[name].fingerprint
    return json.dumps([release, name, fingerprint, *figures], separators=(",", ":"))


def _decoded(lines: str) -> dict[str, dict[str, Figures]]:
    releases: dict[str, dict[str, Figures]] = {PREVIOUS_VERSION: {}}
    for release, name, fingerprint, commits_s, *others in map(json.loads, lines.splitlines()):
        if name in EVERY_WORKLOAD and EVERY_WORKLOAD[name].fingerprint == fingerprint:
            releases.setdefault(release, {})[name] = Figures(tuple(commits_s), *others)
    return releases


def _print_figures(names: Sequence[str]) -> None:
    if not Path(raytx.__file__).is_relative_to(Path.cwd()):
        sys.exit(f"raytx was imported from {raytx.__file__} instead of from the release")
    for name in names:
        sys.stdout.write(f"{_encoded(PREVIOUS_VERSION, name, present_figures(name))}\n")


if __name__ == "__main__":
    _print_figures(sys.argv[1:])
