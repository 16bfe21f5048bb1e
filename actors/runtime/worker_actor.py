"""The Ray actor of one worker of a `DatabaseService`."""

import asyncio
from typing import Any

import msgspec

from raytx.actors.runtime.databases.lanes.worker import Worker
from raytx.actors.runtime.databases.lanes.worker_messages import (
    MESSAGES,
    PING_S,
    REFUSED,
    SILENT_S,
    Ping,
)
from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.runtime.under_test.fault_injection import FaultyService
from raytx.application.participant import ParticipantSpec
from raytx.definitions.settings import FaultSettings
from raytx.errors import DefiniteError
from raytx.runtime.actor import Actor
from raytx.storage.engines import place_at
from raytx.telemetry.event_log import log_event
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.wire.statuses import ActorRefusal, status_fields


class WorkerSpec(msgspec.Struct, frozen=True):
    """`name` is one of the service's `worker_actors`."""

    name: str
    service: ParticipantSpec


class DatabaseWorker(Actor):
    """Imports the app, and runs the transactions that its service assigns to it."""

    _process: ServiceProcess
    # The first ping brings the service's identity, without which no lane can be opened.
    _worker: Worker | None = None
    _faults: FaultyService | None = None

    def __init__(self, spec: WorkerSpec, process: ServiceProcess | None = None) -> None:
        service = spec.service
        process = process or ServiceProcess()
        methods = {"work": self.work}
        super().__init__(spec.name, service, methods, process)
        self._spec = service
        self._role = spec.name.removeprefix("service-")
        self._since_ms = process.wall_ms()
        self._spawn(self._run())

    def __repr__(self) -> str:
        return f"DatabaseWorker({self._role})"

    async def work(self, payload: bytes) -> bytes:
        """Answer a `Ping` or an `Assignment`."""
        message = MESSAGES.decode(payload)
        if self._state != "serving" and not await self._serves():
            return REFUSED
        if isinstance(message, Ping):
            return self._ping(message)
        return await self._worker.work(message) if self._worker else REFUSED

    async def status(self) -> bytes:
        """Report like a service. The epoch is that of the service's process."""
        if (worker := self._worker) is None:
            return self._status(self._role, epoch=0, restarts=0)
        epoch = worker.generation.epoch if worker.generation else 0
        return self._status(
            self._role,
            epoch=epoch,
            restarts=worker.restarts,
            **status_fields(detail=worker.problem),
        )

    def _metrics(self) -> dict[str, Any]:
        metrics = MetricsSnapshot(self._since_ms)
        metrics.value("serving", int(self._state == "serving"))
        metrics.refused(self._endpoint.refused)
        if (worker := self._worker) is not None:
            metrics.value("restarts", worker.restarts)
            metrics.value("worker_steps", worker.steps, service=self._spec.name)
            metrics.value("worker_transactions", len(worker.slots), service=self._spec.name)
        return metrics.plain()

    async def _run(self) -> None:
        spec = self._spec
        process = self._process
        process.configure_logging(self._role, spec.data_dir, self._settings.log_level)
        try:
            self._service = process.load_service(spec)
        except DefiniteError as error:
            self._refuse(error)
            return
        self._operations = process.load_operations(self._service)
        await self._stand_by(spec.data_dir, spec.run)
        if (path := self._settings.tracing) is not None:
            from raytx.actors.runtime.tracing import within_steps  # noqa: PLC0415 - slow to import

            folder = place_at(spec.data_dir).path
            self._operations = within_steps(self._operations, path, self._name, folder)
        self._watchdog.start()
        self._start_serving()
        log_event("serving", service=spec.name)
        while True:
            await asyncio.sleep(PING_S)
            if self._worker is not None:
                self._worker.tick(process.stretched(SILENT_S))

    def _ping(self, ping: Ping) -> bytes:
        self._worker = self._worker or self._open_worker(ping)
        report = self._worker.ping(ping)
        if self._faults is not None and report != REFUSED:
            self._faults.switch(FaultSettings.unpack(ping.faults))
        return report

    def _open_worker(self, ping: Ping) -> Worker:
        operations = self._operations
        process = self._process
        if ping.faults:
            faults = FaultSettings.unpack(ping.faults)
            opening = ping.generation.attempt
            stuck_after_ms = self._settings.stuck_after_ms
            self._faults = FaultyService(
                operations, faults, opening, stuck_after_ms=stuck_after_ms, timed=self._timed_faults
            )
            operations = self._faults.bound
        database = process.open_database(
            self._service, ping.store, operations, self._watchdog, self._failed
        )
        return Worker(process.new_id(), database)

    def _refuse(self, error: DefiniteError) -> None:
        self._detail = str(error)
        self._state = "refused"
        self._refusal = ActorRefusal(error.code, error.message, error.field)
        self._opened.set()
        log_event("refused", level="ERROR", code=error.code, message=error.message)
