"""The chaos runs on list appends in two PostgreSQL databases, whose servers fail too."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import override

from chaos.modes.own_databases import OwnDatabases
from chaos.modes.worker_faults import WorkerFaults
from raytx.checkers.list_append import FLOW, make_transaction
from raytx.loadgen.chaos.campaign import CliDeployment, Fault
from raytx.loadgen.chaos.fault_plan import DATABASE_KINDS, FaultKind, PlannedFault
from raytx.loadgen.chaos.faults import KilledNodes, LostReplicas, PlannedFaults
from raytx.loadgen.chaos.inject import FaultInjector
from raytx.loadgen.chaos.report import RequiredFaults
from raytx.loadgen.workloads.appends import KEYS, Appends
from raytx.loadgen.workloads.workload import Work
from raytx.orchestrator.transaction_log.reader import LogReader


class SqlAppends(Appends):
    """Flows on more lists, because a row serves one flow at a time and even a read locks it."""

    @override
    def work(self, number: int) -> Work:
        data = make_transaction(number, prefix=f"{self.run}-", seed=self._seed, keys=4 * KEYS)
        return Work(number, FLOW, f"{self.run}-append-{number}", data)


class _OnDatabases(Fault):
    appends = "chaos.modes.databases:SqlAppends"
    takes_snapshots = False

    @override
    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:
        self._databases = OwnDatabases(stack, self.evidence)
        return super().deploy(data, stack)

    @override
    def verify(self) -> Iterator[str]:
        yield from super().verify()
        with closing(LogReader(self.campaign.deployed.place.read_log())) as log:
            yield from self._databases.problems(entry.record for entry in log.records())


class _DatabaseInjector(FaultInjector):
    def __init__(self, databases: OwnDatabases, *arguments, **named) -> None:
        super().__init__(*arguments, **named)
        self._databases = databases

    @override
    def _harm_actors(self, step: PlannedFault) -> None:
        if step.kind not in DATABASE_KINDS:
            super()._harm_actors(step)
            return
        self._databases.inject(step.kind, step.actors[0], step.hold_ms)
        self._record(step, step.actors[0])


class PlannedOnDatabases(_OnDatabases, PlannedFaults):
    own_kinds = DATABASE_KINDS

    @property
    @override
    def injector_class(self):  # type: ignore[override]
        return partial(_DatabaseInjector, self._databases)


class ReplicasOnDatabases(_OnDatabases, LostReplicas):
    pass


class KilledWorkers(_OnDatabases, KilledNodes):
    """Each round first kills and freezes workers."""

    @override
    def describe(self) -> str:
        return f"{super().describe()}, each after one worker is killed and another is frozen"

    @override
    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:
        deployed = super().deploy(data, stack)
        self._workers = WorkerFaults(self, self._cluster, self._deployment)
        kinds = (FaultKind.NODE, FaultKind.KILL, FaultKind.STOP)
        self.required = RequiredFaults(others=dict.fromkeys(kinds, self.rounds))
        return deployed

    @override
    def inject(self, number: int) -> None:
        self.campaign.view.begin(number, "one worker is killed, and another is frozen")
        self._workers.inject(number)
        super().inject(number)

    @override
    def verify(self) -> Iterator[str]:
        yield from super().verify()
        yield from self._workers.problems()
