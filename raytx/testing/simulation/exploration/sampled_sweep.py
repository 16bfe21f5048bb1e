"""The crash sweep of `raytx test`, which runs in batches beside the random schedules.

It has the same runs as `sweep`, but in a fixed shuffled order, so any beginning is a fair sample.
A run's number in that order identifies it in a replay command.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from math import isqrt
from random import Random

from raytx.orchestrator.app_code.user_code import Tracebacks
from raytx.orchestrator.errors import config_error
from raytx.testing.budget import checkpoint, left_s
from raytx.testing.simulation.crash_sweep import (
    PAIRS,
    UNDISTURBED,
    Sweep,
    SweepReport,
    Trial,
    TrialResult,
    add_result,
    pairs_per_path,
    paths_of,
    run_trial,
)
from raytx.testing.simulation.simulator import Simulator

# A trial, after the name of its kind.
NamedTrial = tuple[str, Trial]


@dataclass(slots=True)
class TrialBatch:
    """The results of a few trials, each after the name of its kind."""

    results: list[tuple[str, TrialResult]] = field(default_factory=list)
    tracebacks: Tracebacks = field(default_factory=dict)


def run_trials(simulator: Simulator, trials: Iterable[NamedTrial]) -> TrialBatch:
    """Run trials until one of them fails or the time is up."""
    batch = TrialBatch()
    for kind, trial in trials:
        if not left_s():
            break
        result = run_trial(simulator.workload, simulator.books, trial)
        checkpoint()
        batch.results.append((kind, result if result.violation else replace(result, trace=[])))
        if result.violation:
            break
    return batch


class SampledSweep:
    """The sweep of one flow, in the form that `run_searches` needs.

    Args:
        run: runs a batch of trials. It must be picklable, for the worker processes.

    Attributes:
        run_s: the mean duration of a run without faults.
        singles: the number of runs with a single fault.
        pairs: the approximate number of runs with two crashes.
        failed_run: the number of the run that has failed, counted from 1.
    """

    is_ready = True

    def __init__(self, run: Callable[[list[NamedTrial]], TrialBatch]) -> None:
        self.run, self.report = run, SweepReport()
        self.tracebacks: Tracebacks = {}
        self.run_s, self.singles, self.pairs, self.failed_run = 0.0, 0, 0, 0
        self._waiting: Iterator[NamedTrial] = iter(())
        self._numbers: dict[Trial, int] = {}
        self._started, self._is_listed, self._has_paths = 0, False, False

    def find_paths(self, simulator: Simulator, pairs_max: int | None) -> None:
        """Do all runs without faults, however long they take, and plan the other runs."""
        workload, paths, began_s = simulator.workload, list[Sweep](), time.monotonic()
        for path in paths_of(workload, simulator.books):
            paths.append(path)
            checkpoint(f"{workload.saga.name}: crash sweep, {len(paths)} runs without faults")
            if not add_result(self.report, UNDISTURBED, path.base):
                self.failed_run = len(paths)
                return
        self.run_s = (time.monotonic() - began_s) / len(paths)
        singles = [trial for path in paths for trial in path.single_faults()]
        Random(0).shuffle(singles)
        each_max = pairs_per_path(workload, self.report, pairs_max)
        self.singles, self.pairs = len(singles), sum(_pairs_of(path, each_max) for path in paths)
        pairs = ((PAIRS, pair) for path in paths for pair in path.pairs(each_max, self._points))
        self._waiting, self._started, self._has_paths = chain(singles, pairs), len(paths), True

    def keep_only(self, number: int) -> None:
        """Drop all runs with faults except the one with this number."""
        skipped = number - 1 - self._started
        kept = list(islice(self._waiting, skipped, skipped + 1)) if skipped >= 0 else []
        if skipped >= 0 and not kept and self._has_paths and left_s():
            raise config_error(f"--sweep-run: this code has no run {number}: omit the option")
        self._waiting = iter(kept)
        self._started, self.singles, self.pairs = number - 1, 0, 0

    @property
    def has_more(self) -> bool:
        return not (self._is_listed or self.report.violation)

    def next_cases(self, count: int) -> list[NamedTrial]:
        trials = list(islice(self._waiting, count))
        self._is_listed = len(trials) < count
        for _, trial in trials:
            self._started += 1
            self._numbers[trial] = self._started
        return trials

    def add(self, batch: TrialBatch) -> None:
        self.tracebacks.update(batch.tracebacks)
        for kind, result in () if self.report.violation else batch.results:
            number = self._numbers.pop(result.trial, 0)
            if not add_result(self.report, kind, result):
                self.failed_run = number

    def left_out(self) -> Iterator[str]:
        """Describe the runs that have not happened."""
        counts = self.report.trials
        done = sum(count for kind, count in counts.items() if kind not in (UNDISTURBED, PAIRS))
        if not self._has_paths:
            yield "the rest of the crash sweep"
        if done < self.singles:
            yield f"{self.singles - done:,} of {self.singles:,} single faults"
        if self.pairs and (self.has_more or self._numbers):
            yield f"some {PAIRS}" if PAIRS in counts else PAIRS

    def _points(self, first: Trial) -> Sequence[str]:
        results = self.run([(PAIRS, first)]).results
        if not results:
            # The time is up, so this crash stays outstanding.
            self._numbers[first] = 0
        return [point for _, result in results for point in result.points]


def _pairs_of(path: Sweep, count_max: int | None) -> int:
    crashes = sum(1 for _ in path.singles())
    return crashes * crashes // 2 if count_max is None else min(isqrt(count_max), crashes) ** 2
