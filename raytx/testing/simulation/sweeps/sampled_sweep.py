"""The crash sweep of `raytx test`, which runs in chunks beside the random schedules.

It has the runs of `sweep`, faults of providers and database connections, and runs with several
orders. They come in a fixed order, in which a run's number identifies it in a replay command.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice
from math import isqrt

from raytx.app_code.user_code import Tracebacks
from raytx.application.app import App
from raytx.definitions.flow import flows_run_by
from raytx.errors import config_error
from raytx.testing.budget import announce, checkpoint, left_s
from raytx.testing.simulation.observers.story import Exercised
from raytx.testing.simulation.stores.storage import InitialState
from raytx.testing.simulation.sweeps.crash_sweep import (
    PAIRS,
    UNDISTURBED,
    Case,
    Sweep,
    SweepReport,
    Trial,
    TrialResult,
    add_result,
    pairs_per_path,
    run_trial,
)
from raytx.testing.simulation.sweeps.crowd_runs import (
    CROWDS,
    VARIED_CROWDS,
    further_crowds,
    shortest,
    varied_crowds,
)
from raytx.testing.simulation.sweeps.fault_order import (
    NamedTrial,
    in_rounds,
    least_of,
    lost_answers,
    target_of,
)
from raytx.testing.simulation.sweeps.faultless_runs import FaultlessRuns, checks_amounts_of_crowds
from raytx.testing.simulation.workload import Workload

REDRIVES = "redrives"
_FAULTLESS = CROWDS, VARIED_CROWDS, REDRIVES
# One run with a crowd comes after this many single faults, which cost about as much.
FAULTS_PER_CROWD = 6
_PARKED_REDRIVE = (
    "a redrive of an aborted order would be parked, so let each step accept the rows that its undo "
    "leaves"
)


@dataclass(slots=True)
class TrialChunk:
    """The results of a few trials, each after the name of its kind."""

    results: list[tuple[str, TrialResult]] = field(default_factory=list)
    tracebacks: Tracebacks = field(default_factory=dict)
    # The trial that has failed. Its result is that of the shortest run which fails too.
    failed: Trial | None = None


def run_trials(workload: Workload, books: InitialState, trials: Iterable[NamedTrial]) -> TrialChunk:
    """Run trials until one of them fails or the time is up."""
    chunk = TrialChunk()
    for kind, trial in trials:
        if not left_s():
            break
        result = run_trial(workload, books, trial)
        checkpoint()
        if result.violation:
            chunk.failed = trial
            result = shortest(workload.flow.name, result, partial(run_trial, workload, books))
        chunk.results.append((kind, result if result.violation else replace(result, trace=[])))
        if result.violation:
            break
    return chunk


class SampledSweep:
    """The sweep of one flow, in the form that `run_searches` needs.

    Args:
        run: runs a chunk of trials. Unless `is_local`, it must be picklable, for the workers.
        is_local: whether the runs are on real databases, and so `run` must stay in this process.
        width: how many trials `run` does at once.

    Attributes:
        run_s: the mean duration of a run without faults.
        singles: the number of runs with a single fault.
        pairs: the approximate number of runs with two crashes.
        first_round: the runs that remain until every kind of fault has struck every service.
        failed_run: the number of the run that has failed, counted from 1.
        notes: likely trouble that breaks no guarantee.
        exercised: the flows and handlers that have run.
        caused: the started flows and subflows that have paths of their own in this sweep.
        with_untried_paths: the flows that have more paths than a sweep follows.
    """

    is_ready = True

    def __init__(
        self,
        run: Callable[[list[NamedTrial]], TrialChunk],
        *,
        is_local: bool = False,
        width: int = 1,
    ) -> None:
        self.run = run
        self.is_local = is_local
        self.width = width
        self.report = SweepReport()
        self.tracebacks: Tracebacks = {}
        self.run_s = 0.0
        self.singles = 0
        self.pairs = 0
        self.failed_run = 0
        self.first_round: set[Trial] = set()
        self.notes: list[str] = []
        self.exercised = Exercised()
        self.caused: set[str] = set()
        self.with_untried_paths: set[str] = set()
        self._waiting: Iterator[tuple[int, NamedTrial]] = iter(())
        self._numbers: dict[Trial, int] = {}
        self._planned: list[NamedTrial] = []
        self._done: set[Trial] = set()
        # The faults that happen however short the time is.
        self._least: set[Trial] = set()
        # The other faults of the first round, each with its kind and the process that it strikes.
        self._targets: dict[Trial, Hashable] = {}
        self._faultless = 0
        self._is_listed = False
        self._has_paths = False

    def begin_with(self, runs: FaultlessRuns, workload: Workload, pairs_max: int | None) -> None:
        """Add the runs without faults, and plan the other runs unless one of them has failed."""
        self.run_s = runs.run_s
        for note in runs.notes:
            self._note(note)
        for kind, result in runs.results:
            self._faultless += 1
            self.exercised.add(result.exercised)
            if not add_result(self.report, kind, result):
                self.failed_run = self._faultless
                return
        self._plan(workload, runs.paths, pairs_max)

    def keep_only(self, number: int) -> None:
        """Drop all runs with faults except the one with this number."""
        skipped = number - 1 - self._faultless
        kept = list(islice(self._waiting, skipped, skipped + 1)) if skipped >= 0 else []
        if skipped >= 0 and not kept and self._has_paths and left_s():
            raise config_error(f"--sweep-run: this code has no run {number}: omit the option")
        self._waiting = iter(kept)
        self._planned = []
        self.singles = 0
        self.pairs = 0

    def leave_out(self, kind: str) -> None:
        """Drop the runs of one kind after the first round. The others keep their numbers."""
        dropped = {trial for its_kind, trial in self._planned if its_kind == kind}
        dropped -= self.first_round
        self._waiting = (one for one in self._waiting if one[1][1] not in dropped)
        self.singles -= len(dropped)

    def leave_out_faults(self) -> None:
        """Keep only the first runs, which take a few seconds, and the `required` ones."""
        count = sum(kind in (CROWDS, REDRIVES) for kind, _ in self._planned)
        self._waiting = islice(self._waiting, count)
        self.singles = 0
        self.pairs = 0

    def share_first_round(self, struck: set[Hashable]) -> None:
        """A fault inside raytx must strike each process once, but not once in every flow.

        `struck` has the targets of the other flows' first rounds, and gets those of this one.
        """
        self.first_round -= {trial for trial, target in self._targets.items() if target in struck}
        struck.update(self._targets.values())

    def required(self, *, is_strict: bool) -> list[NamedTrial]:
        """Return the outstanding runs without which the test may not pass, even if time is up."""
        due = []
        for number, (kind, trial) in enumerate(self._planned, self._faultless + 1):
            is_first = kind in _FAULTLESS or trial in self.first_round
            if trial not in self._done and (trial in self._least or (is_strict and is_first)):
                self._numbers[trial] = number
                due.append((kind, trial))
        return due

    @property
    def has_tried_every_kind(self) -> bool:
        return self._has_paths and not self.first_round

    @property
    def has_injected_fault(self) -> bool:
        return any(kind not in (UNDISTURBED, *_FAULTLESS) for kind in self.report.trials)

    @property
    def has_more(self) -> bool:
        return not (self._is_listed or self.report.violation)

    def next_cases(self, count: int) -> list[NamedTrial]:
        waiting = (one for one in self._waiting if one[1][1] not in self._done)
        trials = list(islice(waiting, count))
        self._is_listed = len(trials) < count
        self._numbers.update((trial, number) for number, (_, trial) in trials)
        return [named for _, named in trials]

    def add(self, chunk: TrialChunk) -> None:
        self.tracebacks.update(chunk.tracebacks)
        if self.report.violation:
            return
        for kind, result in chunk.results:
            trial = chunk.failed if result.violation and chunk.failed else result.trial
            number = self._numbers.pop(trial, 0)
            self.first_round.discard(trial)
            self._done.add(trial)
            self.exercised.add(result.exercised)
            if kind == REDRIVES and result.stuck:
                self._note(f"{_PARKED_REDRIVE}: {result.stuck}")
            if not add_result(self.report, kind, result):
                self.failed_run = number

    def left_out(self) -> Iterator[str]:
        """Describe the runs that have not happened."""
        counts = self.report.trials
        others = UNDISTURBED, PAIRS, *_FAULTLESS
        done = sum(count for kind, count in counts.items() if kind not in others)
        if not self._has_paths:
            yield "the rest of the crash sweep"
        left = [one for kind, one in self._planned if kind in _FAULTLESS and one not in self._done]
        if left:
            yield f"{len(left):,} runs with several orders or a redrive"
        if done < self.singles:
            yield f"{self.singles - done:,} of {self.singles:,} single faults"
        if self.pairs and (self.has_more or self._numbers):
            yield f"some {PAIRS}" if PAIRS in counts else PAIRS

    def _note(self, trouble: str) -> None:
        self.notes.append(trouble)
        announce(trouble)

    def _plan(self, workload: Workload, paths: list[Sweep], pairs_max: int | None) -> None:
        first, later = in_rounds(workload.app, paths)
        self.first_round = {trial for _, trial in first}
        self._least = {*least_of(first), *lost_answers(workload.app, paths[0].base)}
        bases = {(path.base.trial.case, path.base.trial.refusing): path.base for path in paths}
        self._targets = {
            trial: target_of(trial, bases[trial.case, trial.refusing])
            for trial in self.first_round - self._least
        }
        self.singles = len(first) + len(later)
        cases = [path.base.trial.case for path in paths]
        self.caused = {case.focus for case in cases if case.focus}
        cut_short = (path.base.trial.case for path in paths if path.has_untried_successors)
        self.with_untried_paths = {case.focus or workload.flow.name for case in cut_short}
        crowds = list[Case]()
        varied = list[Case]()
        if checks_amounts_of_crowds(workload.app):
            crowds += further_crowds(workload, cases[0].before)
            varied += dict.fromkeys(varied_crowds(workload, cases))
        redrives = _redrives(workload.app, paths) if self.is_local else []
        self._planned = [*_named(CROWDS, crowds), *_named(REDRIVES, redrives)]
        self._planned += [*_interleaved(first, _named(VARIED_CROWDS, varied)), *later]
        each_max = pairs_per_path(workload, self.report, pairs_max)
        self.pairs = sum(_pairs_of(path, each_max) for path in paths)
        pairs = ((PAIRS, pair) for path in paths for pair in path.pairs(each_max, self._points))
        self._waiting = enumerate(chain(self._planned, pairs), self._faultless + 1)
        self._has_paths = True

    def _points(self, first: Trial) -> Sequence[str]:
        results = self.run([(PAIRS, first)]).results
        if not results:
            # The time is up, so this crash stays outstanding.
            self._numbers[first] = 0
        return [point for _, result in results for point in result.points]


def _named(kind: str, cases: Iterable[Case]) -> list[NamedTrial]:
    return [(kind, Trial(case=case)) for case in cases]


def _interleaved(faults: list[NamedTrial], crowds: list[NamedTrial]) -> Iterator[NamedTrial]:
    waiting = iter(crowds)
    for start in range(0, len(faults), FAULTS_PER_CROWD):
        yield from islice(waiting, 1)
        yield from faults[start : start + FAULTS_PER_CROWD]
    yield from waiting


def _redrives(app: App, paths: Sequence[Sweep]) -> list[Case]:
    """Redrive the aborted order with the most steps, if a direct step or a subflow was undone."""
    committing = {*app.databases, *(one.name for one in app.services if flows_run_by(one))}
    aborts = [path.base for path in paths if path.base.outcome.startswith("ABORTED")]
    undone = [
        base
        for base in aborts
        if not (base.trial.case.rival or base.trial.case.focus)
        and any(at.points and at.service in committing for at in base.reached)
    ]
    longest = sorted(undone, key=lambda base: -len(base.reached))[:1]
    return [replace(base.trial.case, is_redriven=True) for base in longest]


def _pairs_of(path: Sweep, count_max: int | None) -> int:
    crashes = sum(1 for _ in path.singles())
    return crashes * crashes // 2 if count_max is None else min(isqrt(count_max), crashes) ** 2
