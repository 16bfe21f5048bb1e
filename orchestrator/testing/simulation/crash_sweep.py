"""The crash sweep: a crash at every point, at pairs of points, and a fault of every message.

No choice is random. The run without faults is deterministic, so its points and messages can be
counted, and each trial has a fault at one or two of them. Whatever the outcome of the transaction
is then, the guarantees must hold.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from math import isqrt

from raytx.orchestrator.core.settings import FaultSettings
from raytx.orchestrator.storage.memory.journal import Point
from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster
from raytx.orchestrator.testing.simulation.failure_catalogue import Marks
from raytx.orchestrator.testing.simulation.fault_options import Options
from raytx.orchestrator.testing.simulation.process import LATE_MS
from raytx.orchestrator.testing.simulation.schedule import BOOT_MS, settle
from raytx.orchestrator.testing.simulation.seeded_random import SeededRandom
from raytx.orchestrator.testing.simulation.storage import InitialState
from raytx.orchestrator.testing.simulation.workload import Workload
from raytx.orchestrator.testing.simulation.world import ViolationError

KEY = "swept"
MESSAGE_FAULTS = ("lose", "double", "swap", "late")


@dataclass(frozen=True, slots=True)
class Trial:
    """The faults of one run.

    Attributes:
        refusing: a service that refuses to prepare; "" = none.
        crashes: points at which the running process crashes, counted from 1.
        power: whether a crash loses what was not synced.
        messages: number (from 1) and fault of messages.
    """

    refusing: str = ""
    crashes: tuple[int, ...] = ()
    power: bool = False
    messages: tuple[tuple[int, str], ...] = ()

    def __str__(self) -> str:
        faults = [
            f"crash at point {point}{' with loss of power' if self.power else ''}"
            for point in self.crashes
        ]
        faults += [f"message {number}: {fault}" for number, fault in self.messages]
        if self.refusing:
            faults.append(f"{self.refusing} refuses")
        return ", ".join(faults) or "no faults"


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The result of one trial.

    Attributes:
        trial: its faults.
        points: names of all points that were passed, in order.
        messages: how many were sent.
        outcome: status and code that the caller got.
        trace: (simulated ms, what, who), in order.
        violation: guarantee and text; None where all guarantees held.
        marks: rows of the failure catalogue that occurred.
    """

    trial: Trial
    points: list[str]
    messages: int
    outcome: str
    trace: list[tuple[int, str, str]]
    violation: tuple[str, str] | None
    marks: Marks = field(default_factory=Marks)


@dataclass(slots=True)
class SweepReport:
    """The results of a crash sweep.

    Attributes:
        trials: how many, by kind.
        outcomes: how often callers got each outcome.
        violation: the first trial that broke a guarantee; None where all held.
        marks: how often each row of the failure catalogue occurred.
    """

    trials: dict[str, int] = field(default_factory=dict)
    outcomes: dict[str, int] = field(default_factory=dict)
    violation: TrialResult | None = None
    marks: Marks = field(default_factory=Marks)


class Sweep:
    """Sweeps one saga.

    Args:
        workload: the saga, with its first sample input.
        initial: the state to begin with.
        refusing: a service that refuses to prepare, so that the transaction aborts; "" = none.
    """

    def __init__(self, workload: Workload, initial: InitialState, refusing: str = "") -> None:
        self._workload, self._initial, self._refusing = workload, initial, refusing
        self.base = self.run(Trial(refusing))

    def singles(self) -> Iterator[Trial]:
        """Yield a crash at every point; between write and sync also one with a loss of power."""
        for number, name in enumerate(self.base.points, 1):
            for power in _powers(name):
                yield Trial(self._refusing, (number,), power)

    def pairs(self, count_max: int | None = None) -> Iterator[Trial]:
        """Yield pairs: after each single crash, a second one at each point that then follows.

        Args:
            count_max: about so many, evenly spread; None = all.
        """
        side = None if count_max is None else isqrt(count_max)
        for first in _spread(list(self.singles()), side):
            points = self.run(first).points
            seconds = [
                Trial(self._refusing, (*first.crashes, number), power)
                for number, name in enumerate(points[first.crashes[0] :], first.crashes[0] + 1)
                for power in ((first.power,) if first.power else _powers(name))
            ]
            yield from _spread(seconds, side)

    def messages(self) -> Iterator[Trial]:
        """Yield each fault of each message: lost, repeated, overtaken, later than every timeout."""
        for number in range(1, self.base.messages + 1):
            for fault in MESSAGE_FAULTS:
                yield Trial(self._refusing, messages=((number, fault),))

    def run(self, trial: Trial) -> TrialResult:
        options = Options(in_doubt_after_ms=2_000)
        cluster = SimulatedCluster(self._initial, options, SeededRandom(1))
        cluster.point_names = []
        violation = None
        try:
            self._run(cluster, trial)
        except ViolationError as error:
            violation = (error.guarantee, error.text)
        cluster.stores.close()
        outcomes = [answer.outcome for answer in cluster.answers]
        outcome = f"{outcomes[-1].status.name} {outcomes[-1].code}".strip() if outcomes else "none"
        result = TrialResult(
            trial,
            cluster.point_names,
            cluster.messages,
            outcome,
            cluster.trace,
            violation,
            cluster.coverage.marks,
        )
        cluster.dismantle()
        return result

    def _run(self, cluster: SimulatedCluster, trial: Trial) -> None:
        if trial.refusing:
            cluster.service_faults = {trial.refusing: FaultSettings(decline=1.0)}
        cluster.start_all()
        cluster.run_until(BOOT_MS)
        cluster.watched = True
        cluster.points = cluster.messages = 0
        cluster.point_names = []
        cluster.crash_points = frozenset(trial.crashes)
        cluster.power_fails = trial.power
        cluster.message_faults = dict(trial.messages)
        payload = self._workload.payload(0)
        cluster.run_as(
            cluster.client, lambda: cluster.client.submit(self._workload.saga.name, KEY, payload, 0)
        )
        settle(cluster)
        if any(fault == "late" for _, fault in trial.messages):
            # The late message arrives now.
            cluster.run_until(cluster.now_ms + LATE_MS)
            settle(cluster)


def sweep(
    workload: Workload,
    books: InitialState,
    *,
    pairs_max: int | None = None,
    refusing: Iterable[str] | None = None,
) -> SweepReport:
    """Sweep a saga: all single crashes, pairs of crashes and message faults.

    This is done with every service agreeing, and with each service refusing.

    Args:
        workload: the saga.
        books: the state to begin with: `Simulator(workload).books`.
        pairs_max: about so many pairs for each outcome, evenly spread; None = all of them.
        refusing: services that refuse, one after the other; None = every one that prepares.
    """
    report = SweepReport()
    if refusing is None:
        refusing = list(dict.fromkeys(step.service for step in workload.saga.prepares))
    for service in ("", *refusing):
        one = Sweep(workload, books, service)
        if not _count(report, "undisturbed", one.base):
            return report
        for kind, trials in (
            ("single crashes", one.singles()),
            ("messages", one.messages()),
            ("pairs of crashes", one.pairs(pairs_max)),
        ):
            for trial in trials:
                if not _count(report, kind, one.run(trial)):
                    return report
    return report


def _count(report: SweepReport, kind: str, result: TrialResult) -> bool:
    """Add the result of a trial to the report; return whether every guarantee held."""
    report.trials[kind] = report.trials.get(kind, 0) + 1
    report.outcomes[result.outcome] = report.outcomes.get(result.outcome, 0) + 1
    report.marks.add(result.marks.counts)
    if result.violation is not None:
        report.violation = result
    return result.violation is None


def _spread(trials: Sequence[Trial], count_max: int | None) -> Sequence[Trial]:
    """Return at most so many of them, evenly spread."""
    if count_max is None or len(trials) <= count_max:
        return trials
    return [trials[number * len(trials) // count_max] for number in range(count_max)]


def _powers(point: str) -> tuple[bool, ...]:
    return (False, True) if Point.SYNC.value in point else (False,)
