"""Divides the crash sweeps on real databases into jobs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from operator import attrgetter

from raytx.testing.budget import checkpoint
from raytx.testing.simulation.databases.real_databases import RealDatabases
from raytx.testing.simulation.databases.real_jobs import Job, RealJobs
from raytx.testing.simulation.databases.rival_examples import rival_crowds
from raytx.testing.simulation.sweeps.fault_order import NamedTrial
from raytx.testing.simulation.sweeps.faultless_runs import FaultlessRuns, run_without_faults
from raytx.testing.simulation.sweeps.sampled_sweep import SampledSweep, TrialChunk, run_trials
from raytx.testing.simulation.workload import Workload


class RealSweeps:
    """The sweeps of one test."""

    def __init__(self, jobs: RealJobs) -> None:
        self.jobs = jobs
        self._faultless: dict[str, Job[FaultlessRuns]] = {}

    def look_ahead(self, flows: Sequence[str]) -> None:
        """Let the workers begin the runs without faults, which need nothing from other checks."""
        new = [flow for flow in flows if flow not in self._faultless]
        jobs = self.jobs.submit((flow, _run_without_faults) for flow in new)
        self._faultless.update(zip(new, jobs, strict=True))

    def begun(
        self, flows: Sequence[str], pairs_max: int | None
    ) -> Iterator[tuple[str, SampledSweep]]:
        """Yield each flow's sweep after its runs without faults, up to the first that fails."""
        self.look_ahead(flows)
        jobs = [self._faultless[flow] for flow in flows]
        found = self.jobs.results(jobs, attrgetter("has_failed"))
        for number, flow in enumerate(flows, 1):
            checkpoint(f"{flow}: runs without faults, flow {number} of {len(flows)}")
            if (runs := next(found, None)) is None:
                return
            run = partial(self._run_trials, flow)
            sampled = SampledSweep(run, is_local=True, width=self.jobs.processes)
            sampled.begin_with(runs, self.jobs.real().workload_of(flow), pairs_max)
            yield flow, sampled

    def _run_trials(self, flow: str, trials: list[NamedTrial]) -> TrialChunk:
        chunk = TrialChunk()
        jobs = self.jobs.submit((flow, partial(_run_trial, trial)) for trial in trials)
        for one in self.jobs.results(jobs, lambda one: one.failed is not None):
            chunk.results += one.results
            chunk.failed = one.failed
        return chunk


def _run_without_faults(workload: Workload, real: RealDatabases) -> FaultlessRuns:
    return run_without_faults(workload, real.initial, partial(rival_crowds, workload, real))


def _run_trial(trial: NamedTrial, workload: Workload, real: RealDatabases) -> TrialChunk:
    return run_trials(workload, real.initial, [trial])
