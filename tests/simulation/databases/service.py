"""The process of a `DatabaseService`: the production actor, with checks on its replies."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import Any, override

from msgspec.structs import replace

from raytx.actors.runtime.database_actor import DatabaseActor
from raytx.actors.runtime.databases.lanes.job_runner import Database
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId
from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.service_kinds import operations_of
from raytx.application.participant import Participant, ParticipantSpec
from raytx.errors import ErrorCode
from raytx.storage.place import Loss
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.process import SimulatedProcess
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.testing.simulation.world import World
from raytx.wire.messages import A_CONNECTION, Command, Inquiry, Kind, Reply, Status
from raytx.wire.step_names import FENCE_OFF, RECEIPT
from simulation.databases.direct_checks import stored_of
from simulation.databases.lanes import SimulatedDatabase
from simulation.databases.open_web import SimulatedOpenDatabase
from simulation.databases.web import SimulatedWebDatabase
from simulation.databases.workers import SimulatedWorker
from simulation.engine.layered import SimulatedService
from simulation.engine.observers.situations import Situation
from simulation.engine.place import SimulatedPlace


def database_process(cluster: World, role: str, number: int) -> SimulatedProcess:
    kind = SimulatedDatabaseService if role in cluster.databases else SimulatedWorker
    return kind(cluster, role, number)


class SimulatedDatabaseService(SimulatedService):
    """Its handlers must use the methods of `OpenTransaction` instead of SQL."""

    actor_class = DatabaseActor
    database: SimulatedDatabase | None = None

    @property
    def core(self) -> DatabaseCore:
        core: DatabaseCore = self.actor._core
        return core

    @override
    def boot(self) -> None:
        super().boot()
        actor = self.actor
        actor._spec = replace(actor._spec, workers=self.cluster.options.workers)

    @override
    def stretched(self, limit_s: float) -> float:
        return limit_s

    @override
    def load_service(self, spec: ParticipantSpec) -> Any:
        service: Any = copy(super().load_service(spec))
        service.connections_max = self.cluster.options.connections_max or service.connections_max
        return service

    @override
    def load_operations(self, service: Participant) -> Mapping[str, Operation]:
        return operations_of(service)

    @override
    def open_database(
        self,
        service: Any,
        _store: str,
        operations: Mapping[str, Operation],
        _watchdog: object,
        _failed: object,
    ) -> Database:
        kind = SimulatedWebDatabase if service.raytx_prepares_early else SimulatedDatabase
        if getattr(service, "stays_open", False):
            kind = SimulatedOpenDatabase
        self.database = kind(self, operations, service)
        return self.database

    @override
    def log_losses(self, _spec: ParticipantSpec) -> list[Loss]:
        stores = self.cluster.stores
        return SimulatedPlace(stores).open_losses() if stores.notes else []

    @override
    def died(self) -> None:
        if self.database is not None:
            self.database.close()

    @override
    def _check_begun(self, prepare: Command) -> None:
        if prepare.operation not in (RECEIPT, FENCE_OFF):
            super()._check_begun(prepare)

    @override
    def _check_lets_sleep(self, inquiries: list[Inquiry]) -> None:
        """A vote from a wake that the log has lost stays until the flow wakes again."""
        server = self.cluster.databases[self.role]
        lost = {vote for vote, one in server.contents.votes.items() if one.era < server.era}
        super()._check_lets_sleep(
            [one for one in inquiries if ExecutionId(one.transaction, one.execution) not in lost]
        )

    @override
    def _note_error(self, reply: Reply) -> None:
        """A lost worker is not the app's mistake."""
        if not reply.message.startswith((f"service-{self.role}-worker-", "no worker is usable")):
            super()._note_error(reply)

    @override
    def _check_fence(self, shard: SimulatedShard, partition: int) -> None:
        """Every message names its execution, so this service may answer a replaced shard."""

    @override
    def _check_violation(self, reply: Reply) -> None:
        server = self.cluster.databases[self.role]
        if self._is_direct(reply):
            is_lost = ExecutionId(reply.transaction, 0) in server.lost | server.contents.expired
            if not (is_lost or server.era or reply.transaction in self.cluster.ended):
                super()._check_violation(reply)
        elif self._decided_vote(reply) in server.lost | server.contents.expired:
            self.cluster.reach(Situation.VOTE_LOST)
        elif reply.transaction not in self.cluster.ended:
            super()._check_violation(reply)

    @override
    def _check_durability(self, reply: Reply) -> None:
        """Check that the database has made every commit that the service acknowledges."""
        cluster = self.cluster
        txn = reply.transaction
        self._note_situations(reply)
        if (reply.kind, reply.status) != (Kind.COMMIT, Status.ACK) or txn in cluster.ended:
            return
        if self._is_direct(reply):
            return
        if self._decided_vote(reply) not in cluster.databases[self.role].ever_committed:
            stored = cluster.stores.read_log().transactions[txn]
            if all(one.step != reply.step for one in stored.resolved):
                text = f"{self.role} acknowledges {txn}, which its database has never committed"
                cluster.violation(Guarantee.KEPT, text)

    def _is_direct(self, reply: Reply) -> bool:
        """`DirectChecks` judges these steps."""
        stored = stored_of(self.cluster, reply.transaction)
        return stored is not None and any(one.name == reply.step for one in stored.direct_steps)

    def _decided_vote(self, reply: Reply) -> ExecutionId:
        return ExecutionId(reply.transaction, self.cluster.decisions[reply.transaction].execution)

    def _note_situations(self, reply: Reply) -> None:
        for situation, is_present in (
            (Situation.SQL_RERUN, reply.status is Status.DOUBTED),
            (Situation.CONNECTIONS_BUSY, reply.lock and reply.lock.key == A_CONNECTION),
            (Situation.RECEIPT_ANSWERS, reply.has_committed),
            (Situation.COMMITS_MISSED, reply.code == ErrorCode.STORE_REFUSED),
        ):
            if is_present:
                self.cluster.reach(situation)
