"""Kills and freezes the workers of database services, between the kills of whole nodes."""

import time
from collections.abc import Iterator

from raytx.actors.runtime.databases.lanes.worker_messages import SILENT_S
from raytx.deploy.connection.attachment import Deployment
from raytx.loadgen.chaos.campaign import ROUND_S, Fault
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.ray_cluster import MachineCluster
from raytx.loadgen.chaos.recovery_times import OUTCOME_S_MAX, InjectedFault
from raytx.patience import Patience, stretched
from raytx.rpc.transport import service_of_worker
from raytx.telemetry.metrics import total
from raytx.wire.statuses import ActorStatus, read_statuses

_POLL_S = 0.5


class WorkerFaults:
    def __init__(self, run: Fault, cluster: MachineCluster, deployment: Deployment) -> None:
        self._run = run
        self._cluster = cluster
        self._deployment = deployment
        self._problems: list[str] = []
        self._nodes_max = 0

    def inject(self, number: int) -> None:
        """Kill one worker and freeze another, in odd rounds until its service gives up on it."""
        if not (workers := self._await_working(number)):
            return
        killed, frozen = self._run.draw.sample(workers, 2)
        self._strike(number, killed, FaultKind.KILL)
        self._strike(number, frozen, FaultKind.STOP)
        try:
            time.sleep(min(stretched(SILENT_S) + 3, ROUND_S) if number % 2 else SILENT_S / 2)
        finally:
            self._signal(frozen, "CONT")

    def problems(self) -> Iterator[str]:
        yield from self._problems
        if self._nodes_max == 1:
            yield "all workers ran on the same node"

    def _await_working(self, number: int) -> list[ActorStatus]:
        """Wait until every worker runs steps, which shows that the last victims have rejoined."""
        patience = Patience(OUTCOME_S_MAX)
        first = dict[tuple[str, int | None], float]()
        while True:
            statuses = read_statuses(self._deployment.statuses())
            idle = []
            workers: list[ActorStatus] = [s for s in statuses if service_of_worker(s.name)]
            for worker in workers:
                steps = total(worker.figures, "worker_steps")
                if steps == first.setdefault((worker.name, worker.pid), steps):
                    idle.append(worker.name)
            if not idle:
                self._nodes_max = max(self._nodes_max, len({worker.node for worker in workers}))
                return workers
            if patience.is_over():
                self._problems.append(f"round {number}: {', '.join(idle)} ran no steps")
                return []
            time.sleep(_POLL_S)

    def _strike(self, number: int, worker: ActorStatus, kind: FaultKind) -> None:
        at_ns = time.monotonic_ns()
        is_hit = self._signal(worker, kind.name)
        counter = "workers_killed" if kind is FaultKind.KILL else "workers_frozen"
        self._run.counts[counter] += 1 if is_hit else 0
        self._run.campaign.record(
            InjectedFault(number, kind, worker.role, at_ns, missed=not is_hit, waited=False)
        )

    def _signal(self, worker: ActorStatus, name: str) -> bool:
        """Send a signal from within the worker's machine, where alone its pid is valid."""
        machine = self._cluster.machines[str(worker.node)]
        command = f"kill -{name} {worker.pid:d}"
        ended = machine.run("bash", "-c", command, environment=self._cluster.environment)
        return ended.returncode == 0
