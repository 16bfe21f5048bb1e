"""Digests of all that the cores of shards and databases do, to show that a change keeps behaviour.

Record the digests before and after a change, and compare the two files:

    export PYTHONHASHSEED=0    # a few cases depend on the order of a set
    python -m tests.simulation.fingerprints seeds FILE --count 3000
    python -m tests.simulation.fingerprints witnesses FILE
    pytest -p simulation.fingerprints --fingerprints=FILE PATH...
    python -m tests.simulation.fingerprints compare BEFORE AFTER

Each command appends to its file. A test that reads the real clock has a new digest every time.
To see where a case differs, run it alone with `--dump FILE` (in pytest,
`--fingerprint-dump=FILE`) on both sides, and diff the two dumps.
"""

# ruff: noqa: T201 - a command prints

import json
import re
import sys
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from hashlib import blake2b
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import typer
from msgspec.structs import asdict, replace

sys.path.insert(0, str(Path(__file__).parents[1]))


from raytx.actors.runtime.databases.protocol.core import DatabaseCore, DatabaseEffects
from raytx.actors.runtime.databases.protocol.jobs import Job, Purge
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects
from raytx.testing.simulation import simulator
from simulation.hunt import run_case
from simulation.witnesses import KNOWN

# Error messages name lines of the app's code, which move when a test's imports change.
_SOURCE_LINE = re.compile(r"[\w./<>-]+, line \d+")

commands = typer.Typer(help=__doc__, rich_markup_mode=None, pretty_exceptions_enable=False)


class Fingerprint:
    """The digest of each `Coordinator`'s results and timers, and each `DatabaseCore`'s effects."""

    def __init__(self, *, keeps_lines: bool = False) -> None:
        self.calls = 0
        self.lines: list[str] = []
        self._is_paused = False
        self._keeps_lines = keeps_lines
        self._hash = blake2b(digest_size=8)

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    def add(self, line: str) -> None:
        if ", line " in line:
            line = _SOURCE_LINE.sub("SOURCE", line)
        self.calls += 1
        self._hash.update(line.encode(errors="backslashreplace"))
        if self._keeps_lines:
            self.lines.append(line)

    @contextmanager
    def recording(self) -> Iterator[None]:
        with ExitStack() as stack:
            for name, method in list(vars(Coordinator).items()):
                if callable(method) and not name.startswith("_") and name != "check":
                    stack.enter_context(patch.object(Coordinator, name, self._observed(method)))
            stack.enter_context(patch.object(DatabaseCore, "take_effects", self._taking_effects()))
            stack.enter_context(
                patch.object(simulator, "_opened", self._paused()(simulator._opened))
            )
            yield

    @contextmanager
    def _paused(self) -> Iterator[None]:
        """Leave out an app's opening, which runs only for the first case that needs the app."""
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def _observed(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def observe(core: Coordinator, *arguments: Any, **options: Any) -> Any:
            result = method(core, *arguments, **options)
            if not self._is_paused:
                shown = _stable(result) if isinstance(result, Effects) else result
                self.add(repr((core._call.now_ms, method.__name__, shown, core.next_due_ms)))
            return result

        return observe

    def _taking_effects(self) -> Callable[[DatabaseCore], DatabaseEffects]:
        take_effects = DatabaseCore.take_effects

        def observe(core: DatabaseCore) -> DatabaseEffects:
            effects = take_effects(core)
            if any(effects) and not self._is_paused:
                jobs = [(lane, _stable_job(job)) for lane, job, _ in effects.jobs]
                replies = [(one.work.peer, one.reply) for one in effects.replies]
                self.add(repr((core.now_ms, core.service, jobs, replies, effects.inquiries)))
            return effects

        return observe


def fingerprint_of(seed: int, variation: str = "", dump: Path | None = None) -> str:
    """Return the digest of a generated schedule, which includes its trace and its violation."""
    fingerprint = Fingerprint(keeps_lines=dump is not None)
    with fingerprint.recording():
        run = run_case(seed, variation)
    fingerprint.add(repr((run.digest, run.violation)))
    if dump is not None:
        _append(dump, fingerprint.lines)
    return fingerprint.digest


def differences(before: str, after: str) -> list[str]:
    """Compare two recordings, in which each line has a digest and the name of its case."""
    old = _digests_in(before)
    new = _digests_in(after)
    found = [f"only before: {case}" for case in old if case not in new]
    found += [f"only after: {case}" for case in new if case not in old]
    found += [f"differs: {case}" for case in old if case in new and old[case] != new[case]]
    return found if old else [*found, "nothing was recorded before"]


@commands.command()
def seeds(file: Path, *, first: int = 0, count: int = 100, dump: Path | None = None) -> None:
    """Record generated schedules."""
    for seed in range(first, first + count):
        _append(file, [f"{fingerprint_of(seed, dump=dump)} seed {seed}"])


@commands.command()
def witnesses(file: Path, *, dump: Path | None = None) -> None:
    """Record the schedules that together reach every situation."""
    for seed, variation in json.loads(KNOWN.read_text()):
        _append(file, [f"{fingerprint_of(seed, variation, dump)} witness {seed} {variation}"])


@commands.command()
def compare(before: Path, after: Path) -> None:
    """Exit with 1 unless both files have the same cases, with the same digests."""
    found = differences(before.read_text(), after.read_text())
    print("\n".join(found) or f"all {len(_digests_in(after.read_text())):,} cases are equal")
    sys.exit(1 if found else 0)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fingerprints", type=Path, help="append a digest of each test's cores")
    parser.addoption("--fingerprint-dump", type=Path, help="append the text of those digests")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Record a test that uses a core, under a name that stays the same if its file is moved."""
    file = item.config.option.fingerprints
    dump = item.config.option.fingerprint_dump
    fingerprint = Fingerprint(keeps_lines=dump is not None)
    with fingerprint.recording():
        result = yield
    if file is not None and fingerprint.calls:
        _append(file, [f"{fingerprint.digest} {item.path.name}::{item.name}"])
    if dump is not None:
        _append(dump, fingerprint.lines)
    return result


def _stable(effects: Effects) -> dict[str, Any]:
    """Return the effects without the order of sets, and without paths in tracebacks."""
    fields = asdict(effects) | {
        "commands": dict(effects.commands),
        "urgent": sorted(effects.urgent),
        "fenced": sorted(effects.fenced),
        "log_events": [event._replace(traceback="") for event in effects.log_events],
        # The steps refer to live objects, whose text has their addresses.
        "endings": [replace(ending, steps=[*ending.steps]) for ending in effects.endings],
    }
    return {name: value for name, value in fields.items() if value}


def _stable_job(job: Job) -> object:
    if isinstance(job, Purge):
        return job.retention.watermark_ms, sorted(job.retention.exempt), job.losses
    return job


def _digests_in(recording: str) -> dict[str, list[str]]:
    digests: dict[str, list[str]] = {}
    for line in sorted(recording.splitlines()):
        digest, _, case = line.partition(" ")
        digests.setdefault(case, []).append(digest)
    return digests


def _append(file: Path, lines: Iterable[str]) -> None:
    with file.open("a", errors="backslashreplace") as opened:
        opened.writelines(f"{line}\n" for line in lines)


if __name__ == "__main__":
    commands()
