"""Orders a sweep's faults, so that every kind comes once at every service before any repeats."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import Final

from raytx.application.app import App
from raytx.testing.simulation.sweeps.crash_sweep import Sweep, Trial, TrialResult
from raytx.testing.simulation.sweeps.scripted_cluster import DatabaseFault, ProviderFault

PROVIDERS: Final = "calls to providers"
CONNECTIONS: Final = "lost database connections"
_PROVIDER_FAULTS: Final = ("lost", "never", "late", "twice", "overlap", "limited")
_DELAY_MS: Final = 1_000
_CRASHES_MIN: Final = 4
# A trial, after the name of its kind.
NamedTrial = tuple[str, Trial]


def in_rounds(app: App, paths: Sequence[Sweep]) -> tuple[list[NamedTrial], list[NamedTrial]]:
    """Return the first round of all single faults, and the others. The order is always the same."""
    faults = [
        (target_of(trial, path.base), (kind, trial))
        for path in paths
        for kind, trial in (*path.single_faults(), *_outside_faults(app, path.base))
    ]
    Random(0).shuffle(faults)
    counts = Counter[Hashable]()
    ranked = []
    for target, fault in faults:
        ranked.append((counts[target], fault))
        counts[target] += 1
    ordered = [fault for _, fault in sorted(ranked, key=lambda one: one[0])]
    return ordered[: len(counts)], ordered[len(counts) :]


def least_of(first_round: Sequence[NamedTrial]) -> list[Trial]:
    """Choose the faults that make the app's code fail or run again. Others mostly test raytx."""
    trials = [trial for _, trial in first_round]
    restarts = [trial for trial in trials if trial.restart]
    # A flow that logs no stage can be restarted only by a crash.
    crashes = [trial for trial in trials if trial.crashes][:_CRASHES_MIN]
    return [trial for trial in trials if trial.outside] + (restarts or crashes)


def lost_answers(app: App, base: TrialResult) -> list[Trial]:
    """Lose the answer to each call of a path, since the first round may strike only other paths."""
    trials = (trial for kind, trial in _outside_faults(app, base) if kind == PROVIDERS)
    return [trial for trial in trials if getattr(trial.outside, "fault", "") == "lost"]


def _outside_faults(app: App, base: TrialResult) -> Iterator[NamedTrial]:
    for service, count in base.calls.items():
        operations = getattr(app.by_service[service], "bound", {}).values()
        delay_ms = min([_DELAY_MS, *(operation.call_ms_max for operation in operations)])
        for nth in range(1, count + 1):
            for fault in _PROVIDER_FAULTS:
                outside = ProviderFault(service, fault, nth, delay_ms)
                yield PROVIDERS, replace(base.trial, outside=outside)
    began = base.caused.get(base.trial.case.focus)
    for service, count in base.jobs.items():
        earlier = began.jobs.get(service, 0) if began else 0
        for nth in range(earlier + 1, count + 1):
            for when in ("before", "after"):
                yield CONNECTIONS, replace(base.trial, outside=DatabaseFault(service, when, nth))


def target_of(trial: Trial, base: TrialResult) -> Hashable:
    """Return a trial's kind of fault, together with the process that it strikes."""
    if isinstance(call := trial.outside, ProviderFault):
        # The calls of a started flow need their own faults, even if it has an example.
        return replace(call, nth=0), base.callers[call.service][call.nth - 1]
    if trial.outside is not None:
        return replace(trial.outside, nth=0), trial.case.focus
    if trial.restart:
        return "restart", trial.restart[0], trial.case.focus
    if trial.crashes:
        return "crash", trial.power, base.points[trial.crashes[0] - 1].partition(" ")[0]
    number, fault = trial.messages[0]
    return fault, base.parties[number - 1]
