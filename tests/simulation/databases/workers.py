"""The process of a `DatabaseService`'s worker: the production actor, with checks on its jobs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, cast, override

from raytx.actors.runtime.databases.lanes.job_runner import Database
from raytx.actors.runtime.databases.lanes.worker_messages import MESSAGES, Assignment
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId
from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.runtime.worker_actor import DatabaseWorker, WorkerSpec
from raytx.application.participant import Participant, ParticipantSpec
from raytx.rpc.transport import service_actor, service_of_worker
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.process import (
    NetworkMessage,
    SimulatedCall,
    SimulatedProcess,
)
from simulation.databases.lanes import Done, SimulatedDatabase
from simulation.databases.open_web import SimulatedOpenDatabase
from simulation.databases.web import SimulatedWebDatabase


class SimulatedWorker(SimulatedProcess, ServiceProcess):
    database: SimulatedDatabase | None = None

    @override
    def boot(self) -> None:
        self._calls: dict[object, SimulatedCall] = {}
        service = ParticipantSpec(
            service_of_worker(self.role),
            app="",
            data_dir="",
            deployment="",
            run=self.run,
            settings=self.settings(),
        )
        self.actor = DatabaseWorker(WorkerSpec(service_actor(self.role), service), self)

    @override
    def load_service(self, spec: ParticipantSpec) -> Participant:
        return self.app.by_service[spec.name]

    @override
    def stretched(self, limit_s: float) -> float:
        return limit_s

    @override
    def open_database(
        self,
        service: Any,
        _store: str,
        operations: Mapping[str, Operation],
        _watchdog: object,
        _failed: object,
    ) -> Database:
        kind = _CheckedWebLanes if service.raytx_prepares_early else _CheckedLanes
        if getattr(service, "stays_open", False):
            kind = _CheckedOpenLanes
        self.database = kind(self, operations, service)
        return self.database

    @override
    def died(self) -> None:
        if self.database is not None:
            self.database.close()

    @override
    def arrived(self, request: NetworkMessage) -> None:
        """The network may double a call, but the service must not make a second one."""
        message = MESSAGES.decode(request.body)
        if isinstance(message, Assignment) and message.job is not None:
            first = self._calls.setdefault((message.generation, message.number), request.call)
            if first is not request.call:
                self.cluster.violation(Guarantee.EXACTLY_ONCE, f"{self} is sent a job twice")


class _CheckedLanes(SimulatedDatabase):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        # For each lane, the execution that uses its transaction, and the steps that have answers.
        self._owners: dict[int, ExecutionId] = {}
        self._answered: dict[int, set[int]] = {}

    @override
    def run(self, lane: int, job: jobs.Job, done: Done) -> None:
        if isinstance(job, jobs.Begin):
            self._owners.pop(lane, None)
            self._answered[lane] = set()
        step = jobs.step_of(job)
        is_seal = isinstance(job, jobs.Seal) and (job.decides or not job.commits)
        if named := step or (is_seal and cast(jobs.Seal, job).receipt):
            vote = ExecutionId(named.transaction, named.execution)
            if self._owners.setdefault(lane, vote) != vote:
                self._violation(f"runs a job of {vote} in the transaction of {self._owners[lane]}")
        if step:
            done = partial(self._note_answer, lane, step.position, done)
        super().run(lane, job, done)

    def _note_answer(self, lane: int, position: int, done: Done, result: object) -> None:
        if position in self._answered[lane]:
            self._violation(f"runs step {position} of {self._owners[lane]} twice")
        if isinstance(getattr(result, "answer", result), jobs.Answer):
            self._answered[lane].add(position)
        done(result)

    def _violation(self, text: str) -> None:
        self._cluster.violation(Guarantee.EXACTLY_ONCE, f"{self._process} {text}")


class _CheckedWebLanes(_CheckedLanes, SimulatedWebDatabase):
    pass


class _CheckedOpenLanes(_CheckedLanes, SimulatedOpenDatabase):
    pass
