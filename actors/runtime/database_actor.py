"""The Ray actor of a `DatabaseService`: connects its core to the shards and to its database.

The service's store in the deployment has no ledger. It gives each of the service's processes a new
epoch, and keeps the number of the latest receipt and the steps that may have caused crashes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raytx.actors.runtime.databases.attributes import has_chosen_connections
from raytx.actors.runtime.databases.lanes.job_runner import Database, JobRunner
from raytx.actors.runtime.databases.lanes.pool import PoolOwner, WorkerPool
from raytx.actors.runtime.databases.lanes.queries import QueryPool
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.databases.protocol.jobs import FINISH_LANE, EraseDecisions, Failure
from raytx.actors.runtime.databases.protocol.room import Allowance
from raytx.actors.runtime.databases.protocol.sweeper import SWEEP_MS, TICK_MS, Sweeper
from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.handlers.suspects import SUSPECTS, Suspects
from raytx.actors.runtime.participant_actor import ParticipantActor
from raytx.actors.runtime.queries.query_server import refuse_snapshot
from raytx.actors.runtime.rounds.changed_kind import (
    locked_steps,
    refuse_other_kind,
    unapplied_steps,
)
from raytx.actors.runtime.rounds.erasure import erase
from raytx.actors.runtime.service_kinds import queries_of
from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.definitions.flow import frees_rows_in_outages
from raytx.definitions.settings import FaultSettings
from raytx.errors import RaytxError
from raytx.rpc.transport import worker_actors
from raytx.storage.place import Loss, lost_period
from raytx.storage.restores import RECEIPT_MARK
from raytx.telemetry.event_log import debug_enabled, log_event
from raytx.wire.direct_steps import is_kept
from raytx.wire.erasure import EraseRequest
from raytx.wire.identities import service_identity
from raytx.wire.log_messages import RedoReply
from raytx.wire.messages import (
    Command,
    CommandBundle,
    Inquiry,
    Kind,
    QueryBundle,
    QueryReply,
    Reply,
    Status,
    first_ticket,
)
from raytx.wire.runs import is_replica
from raytx.wire.statuses import DatabaseReport, SentStatus, status_fields

# A silent shard must not make the calls with inquiries pile up.
INQUIRY_CALLS_MAX: Final = 64
# How often to look whether an operator has closed the log's losses.
LOSSES_READ_MS: Final = 5_000
# A lasting shortage of connections is logged this often.
SHORTAGE_LOG_MS: Final = 300_000
# A tenth of a tick.
_SURVEY_POLL_S = TICK_MS / 10_000


class DatabaseActor(ParticipantActor):
    _has_handler_threads = True
    _core: DatabaseCore
    # The operations with fault injection and tracing.
    _handlers: Mapping[str, Operation]
    _sweeper: Sweeper
    _lanes: Database
    _database: JobRunner
    _query_pool: QueryPool | None = None
    _allowance: Allowance | None = None
    _saved_mark = 0
    _inquiry_calls = 0
    _logged_refusal = False
    _logged_shortage_ms: int | None = None

    async def close(self) -> None:
        await self.save_mark()
        await super().close()

    async def save_mark(self, _: bytes = b"") -> bytes:
        """Store the latest receipt's number now, because the deployment is about to stop."""
        if self._state == "serving":
            await self._save_mark()
        return b""

    async def release_unsealed(self, _: bytes = b"") -> bytes:
        """Roll back what a web service has prepared early; return a true value until it is done."""
        if self._state != "serving" or not self._core.prepares_early:
            return b""
        self._call(self._core.stop)
        if not all(map(self._core.is_live, self._core.lanes.by_lane.values())):
            return b"1"
        # The report must not list the votes that are gone. A running survey may still see them.
        for _survey in range(2):
            self._call(self._sweeper.sweep)
            while self._sweeper.is_surveying:  # noqa: ASYNC110 - no event
                await asyncio.sleep(_SURVEY_POLL_S)
        return b""

    async def has_callbacks(self, _: bytes = b"") -> bytes:
        """Return a true value if ending the service now might lose `on_commit` callbacks."""
        if self._state != "serving":
            return b""
        if isinstance(self._database, WorkerPool) and not await self._database.refresh():
            return b"1"
        report = self._database.report()
        return b"1" if report["committed" if self._core.outage else "callbacks"] else b""

    async def _erase(self, request: EraseRequest) -> str:
        """Also remove the copies of the transactions' decisions from their receipts."""
        obstacle = await erase(self._store, None, self._writer, request)
        if obstacle or self._spec.name not in request.deciders:
            return obstacle
        result: asyncio.Future[Failure | None] = asyncio.get_running_loop().create_future()
        self._database.run(FINISH_LANE, EraseDecisions(request.transactions), result.set_result)
        # The job sets the result even if the log has stopped waiting for it.
        failure = await asyncio.shield(result)
        return failure.message if failure else ""

    async def _switch_faults(self, faults: FaultSettings) -> bool:
        """Also wait for the workers. One that is down gets the faults before any work."""
        await super()._switch_faults(faults)
        if self._state != "serving" and not await self._serves():
            return False
        return not isinstance(self._database, WorkerPool) or await self._database.refresh()

    def _note_faults(self) -> None:
        if self._state == "serving" and isinstance(self._database, WorkerPool):
            self._spawn(self._tell_workers(self._database))

    async def _tell_workers(self, workers: WorkerPool) -> None:
        await workers.refresh()

    async def _stand_by(self, data: str, run: str) -> None:
        if is_replica(run):
            from raytx.actors.runtime.databases.lanes import lane, threads  # noqa: F401, PLC0415 - now, instead of while callers wait
        await super()._stand_by(data, run)

    async def _open_steps(self, operations: Mapping[str, Operation]) -> list[Key]:
        self._handlers = operations
        await self._writer.result(self._check_kind)
        return []

    def _check_kind(self) -> None:
        self._refuse_other_kind(locked_steps(self._store), "SerializableService")
        self._refuse_other_kind(self._store.open_keys(limit=1), "Service")

    def _refuse_other_kind(self, held: list[Key], was: str) -> None:
        refuse_other_kind(self._spec.name, held, was, "DatabaseService")

    async def _recover(self, _held: list[Key], redo: RedoReply) -> None:
        """Look for votes and predecessors. The actor serves even if the database is down."""
        if redo.votes:
            unapplied = await self._writer.result(partial(unapplied_steps, self._store, redo))
            self._refuse_other_kind(unapplied, "SerializableService")
        service: Any = self._service
        tables = self._store.tables
        self._saved_mark = mark = int(tables.meta(RECEIPT_MARK, 0))
        ticket = first_ticket(tables.epoch)
        self._core = DatabaseCore(
            service.name,
            service.connections_max,
            ticket,
            mark,
            self._suspects(),
            prepares_early=service.raytx_prepares_early,
        )
        self._sweeper = Sweeper(self._core, frees_rows=frees_rows_in_outages(service))
        self._has_result = asyncio.Event()
        await self._learn_losses()
        store = service_identity(redo.deployment, service.name)
        self._database = self._lanes = self._process.open_database(
            service, store, self._handlers, self._watchdog, self._failed
        )
        if (quarantine := self._quarantine) is not None:
            with suppress(OSError):
                self._lanes.use_marks(quarantine.marks)
        if names := worker_actors(service.name, self._spec.workers):
            owner = PoolOwner(store, tables.epoch, self._process.new_id(), service.connections_max)
            self._database = self._open_pool(names, owner)
        self._core.lanes.room.is_chosen = has_chosen_connections(service)
        self._core.lanes.room.look = self._database.use
        self._spawn(self._sweep_regularly()).add_done_callback(lambda _: self._disconnect())
        self._spawn(self._await_closing())
        await self._has_result.wait()

    def _suspects(self) -> Suspects:
        """Take over the suspects of the service's own crashes. Those of workers join them."""

        def save(value: bytes) -> None:
            self._writer.run(partial(self._store.save_meta, SUSPECTS, value), lambda _: None)

        suspects = self._quarantine or Suspects(self._spec.name, self._spec.run, {}, save)
        suspects.save = save
        return suspects

    def _open_pool(self, names: list[str], owner: PoolOwner) -> WorkerPool:
        make_port = self._port_maker()
        ports = {name: make_port(name, "work") for name in names}
        stretched = self._process.stretched
        return WorkerPool(
            self._lanes, ports, owner, self._spawn, stretched, faults=self._packed_faults
        )

    def _packed_faults(self) -> bytes:
        return self._faults.settings.pack() if self._faults else b""

    async def _learn_losses(self) -> None:
        def read() -> list[Loss] | None:
            with suppress(OSError, RaytxError):
                return self._process.log_losses(self._spec)
            return None

        while (losses := await self._writer.result(read)) is None:  # noqa: ASYNC110 - no event
            await asyncio.sleep(SWEEP_MS / 1_000)
        self._core.lost_period = lost_period(losses)
        self._sweeper.losses = losses

    async def _await_closing(self) -> None:
        while self._sweeper.losses:
            await asyncio.sleep(LOSSES_READ_MS / 1_000)
            await self._learn_losses()

    def _disconnect(self) -> None:
        self._database.close()
        if self._query_pool is not None:
            self._query_pool.close()

    async def _answer(self, bundle: QueryBundle) -> list[QueryReply]:
        if bundle.position is not None:
            why = "it is a DatabaseService, whose data is in a database of its own"
            return refuse_snapshot(bundle.queries, self._spec.name, why)
        if self._query_pool is None:
            self._query_pool = QueryPool(self._service, queries_of(self._service, self._lanes))
        return await self._query_pool.answer(bundle.queries)

    def _own_status(self) -> SentStatus:
        return status_fields(database=self._database_report())

    def _database_report(self) -> DatabaseReport:
        self._core.now_ms = int(self._monotonic_s() * 1_000)
        report = self._sweeper.report()
        lanes = self._database.report()
        committed = self._core.votes.keys() & lanes["committed"]
        votes = [one for one in report.votes if (one.transaction, one.execution) not in committed]
        return replace(
            report,
            name=self._database.name,
            prepared=report.prepared - len(committed),
            votes=votes,
            warnings=lanes["warnings"],
            callbacks=lanes["callbacks"],
        )

    def _metrics(self) -> dict[str, Any]:
        store = self._store if self._state == "serving" else None
        self._meter.database = self._database_report() if store else None
        return self._meter.snapshot(store)

    def _may_purge_by(self, bundle: CommandBundle) -> bool:
        return self._state == "serving" and bool(bundle.commands)

    def _enqueue(self, works: list[Work]) -> None:
        self._active.set()
        self._call(self._sweeper.handle, works)

    async def _attend_waiting(self) -> None:
        while True:
            if not self._sweeper.needs_ticks:
                self._active.clear()
                await self._active.wait()
            await asyncio.sleep(TICK_MS / 1_000)
            self._call(self._core.lanes.make_room)
            self._call(self._sweeper.tick)

    async def _sweep_regularly(self) -> None:
        saving = None
        was_down = False
        while True:
            self._call(self._sweeper.sweep)
            await asyncio.sleep(SWEEP_MS / 1_000)
            if (is_down := bool(self._core.outage)) != was_down:
                was_down = is_down
                self._log_outage()
            if not is_down:
                self._log_lack_of_connections()
            # The sweep must go on while the deployment's own storage is slow.
            if self._core.mark > self._saved_mark and (saving is None or saving.done()):
                saving = self._spawn(self._save_mark())

    def _log_outage(self) -> None:
        name = self._spec.name
        outage = self._core.outage
        if outage:
            log_event("unreached", level="WARNING", service=name, message=outage)
        else:
            message = f"{self._database.name} answers again"
            log_event("reached", level="WARNING", service=name, message=message)

    def _log_lack_of_connections(self) -> None:
        name = self._spec.name
        refusal = self._database.use().refusal
        if refusal and not self._logged_refusal:
            log_event("login_refused", level="WARNING", service=name, message=refusal)
        self._logged_refusal = bool(refusal)
        now_ms = self._core.now_ms
        last_ms = self._logged_shortage_ms
        is_due = last_ms is None or now_ms - last_ms >= SHORTAGE_LOG_MS
        if is_due and (shortage := self._sweeper.shortage()):
            self._logged_shortage_ms = now_ms
            log_event("connections_short", level="WARNING", service=name, message=shortage)

    async def _save_mark(self) -> None:
        if (mark := self._core.mark) > self._saved_mark:
            await self._writer.result(partial(self._store.save_meta, RECEIPT_MARK, b"%d" % mark))
            self._saved_mark = mark

    def _on_result(self, then: Callable[[Any], None], result: Any) -> None:
        self._has_result.set()
        self._call(then, result)

    def _call(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call into the core, and carry out its effects."""
        core = self._core
        core.now_ms = int(self._monotonic_s() * 1_000)
        core.retention = self._retention
        try:
            function(*arguments)
        except Exception as error:  # noqa: BLE001 - the core's memory may be inconsistent
            self._exit(error)
        if core.lanes.room.allowance is not self._allowance:
            self._allowance = core.lanes.room.allowance
            self._database.fit(self._allowance)
        jobs, replies, inquiries = core.take_effects()
        for lane, job, then in jobs:
            self._database.run(lane, job, partial(self._on_result, then))
        if replies:
            self._sweeper.note_sent(replies)
            self._report(replies)
        if inquiries and self._inquiry_calls < INQUIRY_CALLS_MAX:
            self._inquiry_calls += 1
            self._spawn(self._inquire(inquiries))

    async def _inquire(self, inquiries: list[Inquiry]) -> None:
        self._meter.inquiries += len(inquiries)
        self._meter.wounds += sum(inquiry.wound for inquiry in inquiries)
        self._obey(await self._owner.ask_holders(inquiries))
        self._inquiry_calls -= 1

    def _deliver(self, outcomes: list[Handled]) -> None:
        by_peer: dict[str, list[Reply]] = {}
        for outcome in outcomes:
            reply = outcome.reply
            assert reply is not None
            self._meter.answers[reply.kind][reply.status] += 1
            command = outcome.work.command
            if self._traffic is not None and _has_undone(command, reply):
                self._traffic.note_undone([command])
            if reply.status is Status.VIOLATION:
                self._log_reply("violation", "ERROR", reply, reply.kind.name)
            elif debug_enabled():
                self._log_reply("step", "DEBUG", reply, f"{reply.kind.name} {reply.status.name}")
            by_peer.setdefault(outcome.work.peer, []).append(reply)
        self._send(by_peer)


def _has_undone(command: Command, reply: Reply) -> bool:
    """Whether a reply ends the rollback of a direct step that has a handler for it."""
    is_rolled_back = reply.kind is Kind.ROLLBACK and reply.status is Status.ACK
    return is_rolled_back and command.direct is not None and not is_kept(command.direct.handlers)
