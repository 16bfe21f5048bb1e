"""Checks that workers are back in use after the faults, and that they have kept nothing."""

from collections.abc import Iterator
from typing import Any

from raytx.rpc.transport import CALL_S_MAX, service_of_worker
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.observers.guarantees import Guarantee

# A ping that was lost may take the transport's whole time limit to fail.
SETTLED_MS_MAX = round(CALL_S_MAX * 1_000) + 15_000
_LOOK_EVERY_MS = 500


def check_workers(cluster: SimulatedCluster) -> None:
    # Only the simulator's network keeps alternating between a worker and its predecessor.
    # The predecessor may then have got the end of a transaction that both had begun.
    doubled = set(cluster.zombies)
    for zombie in list(cluster.zombies.values()):
        cluster.crash(zombie)
    end_ms = cluster.now_ms + SETTLED_MS_MAX
    names = cluster.databases
    while found := [text for name in names for text in _problems(cluster, name, doubled)]:
        if cluster.now_ms >= end_ms:
            cluster.violation(Guarantee.LIVE, "; ".join(found))
        cluster.run_until(cluster.now_ms + _LOOK_EVERY_MS)


def _problems(cluster: SimulatedCluster, name: str, doubled: set[str]) -> Iterator[str]:
    roles = [role for role in cluster.worker_roles if service_of_worker(role) == name]
    if not all(map(cluster.is_serving, (name, *roles))):
        yield f"{name} or a worker does not serve"
        return
    processes: list[Any] = [cluster.roles[role] for role in (name, *roles)]
    service, *workers = processes
    if len(service.actor._database._usable()) < len(roles) or not all(w.database for w in workers):
        yield f"{name} leaves a worker unused"
        return
    for worker in workers:
        if worker.actor._worker.slots and worker.role not in doubled:
            yield f"{worker} keeps a lane in use"
        if votes := worker.database.sealed:
            yield f"{worker} never runs the callbacks of {sorted(votes)}"
    connections = sum(len(process.database.connected) for process in processes)
    if connections > service.actor._service.connections_max:
        yield f"{name} keeps {connections} idle connections"
