"""The options of `python -m tests.chaos.modes`, and the kind of run that they select."""

from dataclasses import dataclass
from typing import Annotated, override

from typer import Option

from chaos.modes.databases import KilledWorkers, PlannedOnDatabases, ReplicasOnDatabases
from chaos.modes.lost_nodes import Partitions, Zombies
from raytx.cli.chaos import ChaosCommand
from raytx.cli.load import KeptData
from raytx.errors import invalid_input
from raytx.loadgen.chaos.campaign import Fault
from raytx.loadgen.chaos.faults import choose_fault
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.loadgen.workloads.apps import APPEND


@dataclass(frozen=True, kw_only=True)
class ModeOptions(ChaosOptions):
    command = "python -m tests.chaos.modes"

    zombies: Annotated[
        int | None, Option(min=1, help="Lose this many nodes while their actors keep running.")
    ] = None
    partitions: Annotated[
        int | None, Option(min=1, help="Partition nodes this many times. This needs root.")
    ] = None
    databases: Annotated[
        bool, Option("--databases", help="Run `--workload append` in two PostgreSQL databases.")
    ] = False

    @property
    @override
    def app_path(self) -> str:
        if not self.databases:
            return super().app_path
        name = "app_with_workers" if self.nodes or self.replicas else "app"
        return f"chaos.modes.databases_app:{name}"

    @property
    @override
    def has_flows(self) -> bool:
        return self.databases or super().has_flows

    def choose(self) -> Fault:
        if self.zombies or self.partitions:
            return self._lost_nodes()
        if not self.databases:
            return choose_fault(self)
        if self.workload != APPEND or self.app or self.serializable or self.failovers:
            raise invalid_input("--databases needs --workload append, and has its own servers")
        return choose_fault(self, PlannedOnDatabases, KilledWorkers, ReplicasOnDatabases)

    def _lost_nodes(self) -> Fault:
        others = (self.faults, self.disk_mb, self.rpc_percent, self.postgres, self.databases)
        runs = (self.zombies, self.partitions, self.failovers, self.nodes, self.replicas)
        if any(others) or sum(map(bool, runs)) > 1:
            raise invalid_input("--zombies and --partitions cannot be combined with other faults")
        return Zombies(self, self.zombies) if self.zombies else Partitions(self, self.partitions)


@dataclass(frozen=True, kw_only=True)
class ModesCommand(ModeOptions, ChaosCommand):
    """Run `raytx chaos`, or one of three further modes."""

    data: KeptData = None
