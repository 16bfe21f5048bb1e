"""Finds deadlocks across databases that only a lock timeout or a deadline would end."""

from __future__ import annotations

from collections.abc import Iterator

from raytx.actors.runtime.databases.protocol.jobs import Blocker, ExecutionId
from raytx.orchestrator.core.state import views
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.wire.messages import A_WORKER
from simulation.databases.service import SimulatedDatabaseService
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.situations import Situation

LOOK_EVERY_MS = 60
# This leaves time for several wounds, and is below the default lock timeout.
DEADLOCK_MS_MAX = 1_200
_DELAY_MS_MAX = 30
# An execution, and the executions of which at least one must move before it can.
_Wait = tuple[ExecutionId, set[ExecutionId]]


class DeadlockWatch:
    """Watches a schedule up to its first fault, after which a wound may rightly be late."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        options = cluster.options
        self._stuck: set[ExecutionId] = set()
        self._since_ms = 0
        if max(options.delay_ms, options.slow_disk_ms) <= _DELAY_MS_MAX:
            self._look()

    def _look(self) -> None:
        cluster = self._cluster
        if any(kind != "transaction" for kind, _ in cluster.rng.fired):
            return
        cluster.after(LOOK_EVERY_MS, None, self._look)
        waits = list(self._waits())
        if not (lasting := _deadlocked([one for one in waits if one[0] in self._stuck])):
            self._stuck = _deadlocked(waits)
            self._since_ms = cluster.now_ms
            if self._stuck:
                cluster.reach(Situation.SQL_DEADLOCK)
        elif cluster.now_ms - self._since_ms > DEADLOCK_MS_MAX:
            text = f"without any fault, a deadlock is left to a timeout: {sorted(lasting)}"
            cluster.violation(Guarantee.EFFICIENT, text)

    def _waits(self) -> Iterator[_Wait]:
        processes = [one for one in self._cluster.roles.values() if one.serving]
        for service in processes:
            if isinstance(service, SimulatedDatabaseService):
                yield from _waits_at(service)
        flows = [txn for one in processes if isinstance(one, SimulatedShard) for txn in one.open]
        current = {txn.id: ExecutionId(txn.id, txn.execution_number) for txn in flows}
        for txn in flows:
            if not txn.execution or not txn.is_undecided:
                continue
            for step in txn.execution.sent:
                lock = views.lock_wait(txn, step)
                if lock and lock.holder in current and step.step.service not in txn.databases:
                    yield current[txn.id], {current[lock.holder]}


def _waits_at(service: SimulatedDatabaseService) -> Iterator[_Wait]:
    connected = service.core.lanes.by_lane.values()
    owners: dict[Blocker, ExecutionId] = {one.ticket: one.execution_id for one in connected}
    owners |= {vote: vote for vote in owners.values()}
    for waiter, (holder,) in service.cluster.databases[service.role].waits().items():
        if waiter in owners and holder in owners:
            yield owners[waiter], {owners[holder]}
    for_workers = getattr(service.database, "worker_waits", dict)()
    for waiter in for_workers.keys() & owners.keys():
        yield owners[waiter], set(map(owners.get, for_workers[A_WORKER]))
    for entry in service.core.entries.values():
        if entry.lane is None and entry.next_message:
            yield entry.execution_id, set(owners.values())


def _deadlocked(waits: list[_Wait]) -> set[ExecutionId]:
    stuck = {waiter for waiter, _ in waits}
    while stuck != (still := {waiter for waiter, holders in waits if holders <= stuck}):
        stuck = still
    return stuck
