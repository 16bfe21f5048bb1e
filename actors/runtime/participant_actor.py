"""What the Ray actors of all services share: their endpoint, their store, and how they start.

`ServiceActor` runs a service's steps in rounds on that store, and `DatabaseActor` runs them in the
service's own database.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.handlers.quarantine import Quarantine
from raytx.actors.runtime.metrics import ServiceMeter
from raytx.actors.runtime.migrations.migrator import Migrator, migration_record
from raytx.actors.runtime.migrations.state_migrations import pending_migrations
from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.runtime.queries.query_server import refuse_all
from raytx.actors.runtime.service_traffic import ServiceTraffic
from raytx.actors.runtime.steps.ledger import Key, Retention, answer
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.runtime.under_test.fault_injection import FaultyService
from raytx.actors.runtime.under_test.switched_faults import save_faults, saved_faults
from raytx.application.participant import Participant, ParticipantSpec
from raytx.definitions.settings import FaultSettings
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.rpc.bundling import LONG_POLL_S, BundlingServer
from raytx.rpc.shortcuts import Receive
from raytx.rpc.transport import RemoteOwners, service_actor
from raytx.runtime.actor import Actor
from raytx.storage.engines import place_at
from raytx.storage.tables import STATE_MIGRATIONS
from raytx.telemetry.event_log import log_event
from raytx.wire.erasure import EraseRequest
from raytx.wire.log_messages import RedoReply
from raytx.wire.messages import (
    SCHEMA_VERSION,
    Command,
    CommandBundle,
    Kind,
    QueryBundle,
    QueryReply,
    QueryReplyBundle,
    Reply,
    ReplyBundle,
    Status,
    decode_bundle,
)
from raytx.wire.records import encode
from raytx.wire.statuses import ActorRefusal, SentStatus, status_fields

if TYPE_CHECKING:
    from raytx.actors.runtime.tracing import ServiceSpans

REGISTER_S = 5.0
REGISTER_RETRY_S_MIN = 0.05
REGISTER_RETRY_S_MAX = 2.0
_COMMANDS = msgspec.msgpack.Decoder(CommandBundle)
_QUERIES = msgspec.msgpack.Decoder(QueryBundle)


class ParticipantActor(Actor):
    """An asynchronous Ray actor, constructed within its event loop.

    A restarted actor opens the same store and continues. If raytx refuses to use the store, the
    actor does not retry, but stays up and reports the reason.
    """

    _process: ServiceProcess
    # Whether each handler runs in a thread that may wait without holding up the others.
    _has_handler_threads = False

    def __init__(
        self,
        spec: ParticipantSpec,
        owner: RemoteOwners | None = None,
        process: ServiceProcess | None = None,
    ) -> None:
        name = service_actor(spec.name)
        process = process or ServiceProcess()
        methods = {"exchange": self.exchange, "query": self.query, "erase": self.erase}
        super().__init__(name, spec, methods, process)
        self._monotonic_s = process.monotonic_s
        self._spec = spec
        self._owner = owner or RemoteOwners(self._port_maker())
        self._server: BundlingServer[Reply] = BundlingServer(
            lambda reply: len(reply.result) + len(reply.carried or b""), process.new_id
        )
        self._retention = Retention()
        self._is_migrating = False
        # New work sets this event, so that an idle service need not wake up periodically.
        self._active = asyncio.Event()
        self._writer = process.make_writer(f"store-{spec.name}", self._failed)
        self._service: Participant
        self._store: Store
        self._has_store = False
        # The operations without fault injection or tracing.
        self._operations: Mapping[str, Operation]
        self._quarantine: Quarantine | None = None
        # Only a rehearsal has faults. They can be switched just before the service serves, since
        # simulated crashes may leave no time afterwards.
        self._faults: FaultyService | None = None
        self._may_switch_faults = asyncio.Event()
        # Spans are recorded only if the `tracing` setting is given.
        self._spans: ServiceSpans | None = None
        self._meter = ServiceMeter(spec.name, self._endpoint.refused)
        # None unless the log level is INFO or DEBUG.
        self._traffic: ServiceTraffic | None = None
        self._spawn(self._open())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._spec.name})"

    async def exchange(self, payload: bytes) -> bytes:
        """Accept a shard's messages, and return the replies that are ready.

        These may include replies to the messages of earlier calls.

        The payload is a `CommandBundle` and the result a `ReplyBundle`, as msgpack. Any other
        payload raises E_INVALID_INPUT and changes nothing.
        """
        bundle = decode_bundle(_COMMANDS, payload)
        if self._state != "serving" and bundle.commands and not await self._serves():
            why = self._why_not_serving()
            return _encode_replies(
                [answer(command, Status.NOT_SERVING, *why) for command in bundle.commands]
            )
        peer = self._take(bundle)
        replies = await self._server.collect(peer, empty=not bundle.commands)
        return _encode_replies(replies, self._server.session_id(peer))

    def has_session(self, session_id: str) -> bool:
        """Implements `Shortcut.is_open`."""
        return self._state == "serving" and self._server.has_session(session_id)

    def accept(self, payload: bytes, receive: Receive) -> None:
        """Like `exchange`, for a shard with a `Shortcut`. `receive` gets each `ReplyBundle`."""
        if self._state != "serving":
            return
        peer = self._take(decode_bundle(_COMMANDS, payload))
        session_id = self._server.session_id(peer)
        self._server.push_to(peer, lambda replies: receive(_encode_replies(replies, session_id)))

    async def query(self, payload: bytes) -> bytes:
        """Answer a `QueryBundle` from the committed state, or at the position of a snapshot."""
        bundle = decode_bundle(_QUERIES, payload)
        if self._state == "serving" or await self._serves():
            replies = await self._answer(bundle)
        else:
            refusals = refuse_all(bundle.queries, *self._why_not_serving())
            replies = [replace(reply, is_migrating=self._is_migrating) for reply in refusals]
        return encode(QueryReplyBundle(SCHEMA_VERSION, replies))

    async def erase(self, payload: bytes) -> bytes:
        """Carry out an `EraseRequest`, and return the obstacle, or b"" when done."""
        request = msgspec.msgpack.decode(payload, type=EraseRequest)
        if self._state != "serving" and not await self._serves():
            _, message = self._why_not_serving()
            return message.encode()
        return (await self._erase(request)).encode()

    async def faults(self, payload: bytes) -> bytes:
        """Switch to the packed `FaultSettings`, if any are given, and return the present ones.

        The answer is b"" outside a rehearsal, and if the call must be repeated.
        """
        with suppress(TimeoutError):
            await asyncio.wait_for(self._may_switch_faults.wait(), LONG_POLL_S)
        if self._faults is None or not self._may_switch_faults.is_set():
            return b""
        if payload and not await self._switch_faults(FaultSettings.unpack(payload)):
            return b""
        return self._faults.lasting.pack()

    async def status(self) -> bytes:
        """Return the service's `ActorStatus`, even if it is not serving."""
        own = status_fields(is_migrating=self._is_migrating, warnings=list(self._process.warnings))
        if self._faults is not None:
            own |= status_fields(faults=self._faults.lasting.active)
        if self._state != "serving":
            return self._status(self._spec.name, epoch=0, restarts=0, **own)
        tables = self._store.tables
        own |= status_fields(waiting_for=tables.waiting_for, **self._own_status())
        return self._status(self._spec.name, epoch=tables.epoch, restarts=tables.restarts, **own)

    async def close(self) -> None:
        """Finish the running work, then close the store."""
        self._watchdog.close()
        await self._endpoint.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._state == "serving":
            await self._stop_steps()
            await self._writer.result(self._close_store)
        self._state = "refused"
        self._detail = "the service was stopped"
        await asyncio.to_thread(self._close_threads)

    @abstractmethod
    async def _open_steps(self, operations: Mapping[str, Operation]) -> list[Key]:
        """Get ready to run steps, and return the oldest ones that still await a decision."""

    @abstractmethod
    async def _recover(self, held: list[Key], redo: RedoReply) -> None:
        """Finish what the previous process has left, before the actor serves."""

    @abstractmethod
    def _enqueue(self, works: list[Work]) -> None: ...

    @abstractmethod
    def _deliver(self, outcomes: list[Handled]) -> None:
        """Send the replies to their senders."""

    @abstractmethod
    async def _attend_waiting(self) -> None:
        """Keep checking the messages and steps that wait."""

    @abstractmethod
    def _may_purge_by(self, bundle: CommandBundle) -> bool:
        """Whether to trust the watermark. After a failover, an old sender's may be too high."""

    @abstractmethod
    async def _answer(self, bundle: QueryBundle) -> list[QueryReply]: ...

    @abstractmethod
    async def _erase(self, request: EraseRequest) -> str: ...

    @abstractmethod
    def _own_status(self) -> SentStatus: ...

    async def _open(self) -> None:
        self._configure_logging()
        self._service = self._process.load_service(self._spec)
        self._operations = operations = self._process.load_operations(self._service)
        await self._stand_by(self._spec.data_dir, self._spec.run)
        self._store = await self._open_with_retries(self._open_store)
        await self._migrate_state()
        if self._settings.is_rehearsal:
            operations = self._with_faults(operations)
        if self._settings.tracing is not None:
            operations = self._trace(self._settings.tracing, operations)
        held = await self._open_steps(operations)
        await self._register()
        await self._open_quarantine()
        self._may_switch_faults.set()
        await self._recover(held, await self._owner.redo(self._spec.name, self._store.tables.epoch))
        self._serve(held)

    async def _open_quarantine(self) -> None:
        opening = partial(self._process.open_quarantine, self._spec, self._store)
        self._quarantine = quarantine = await self._writer.result(opening)
        if (trials := self._process.trials) is not None:
            trials.note_opened(self._spec.name, quarantine.on_trial() if quarantine else ())

    def _serve(self, held: list[Key]) -> None:
        self._watchdog.watch("writer", self._progress, lambda: self._writer.thread)
        self._watchdog.start()
        self._start_serving()
        tables = self._store.tables
        log_event(
            "serving",
            service=self._spec.name,
            epoch=tables.epoch,
            prepared=len(held),
            restarts=tables.restarts,
        )
        self._spawn(
            self._confirm_regularly(self._confirm)
            if tables.is_remote
            else self._register_regularly()
        )
        self._spawn(self._attend_waiting())

    async def _stop_steps(self) -> None:
        """End the work that could still write to the store."""

    def _close_store(self) -> None:
        if self._has_store:
            self._has_store = False
            self._store.close()

    def _close_threads(self) -> None:
        self._writer.close()
        # An actor that has never served may have opened its store all the same.
        self._close_store()

    async def _switch_faults(self, faults: FaultSettings) -> bool:
        """Return whether every further attempt gets these faults."""
        assert self._faults is not None
        self._faults.switch(faults)
        self._note_faults()
        await self._writer.result(partial(save_faults, self._store, self._spec.run, faults))
        log_event("faults_switched", level="WARNING", service=self._spec.name, faults=faults.active)
        return True

    def _follow_timed_faults(self) -> None:
        assert self._faults is not None
        self._faults.switch(self._faults.lasting)
        self._note_faults()

    def _note_faults(self) -> None:
        """React to faults that have just been switched."""

    def _configure_logging(self) -> None:
        name = self._spec.name
        log = self._process.configure_logging(name, self._spec.data_dir, self._settings.log_level)
        if log is not None:
            self._traffic = ServiceTraffic(name, log, self._meter.answers, self._spawn)

    def _with_faults(self, operations: Mapping[str, Operation]) -> Mapping[str, Operation]:
        at_start = self._settings.faults.get(self._spec.name, FaultSettings())
        self._faults = FaultyService(
            operations,
            saved_faults(self._store, self._spec.run) or at_start,
            self._store.tables.epoch,
            self._simulate_kill,
            stuck_after_ms=self._settings.stuck_after_ms if self._has_handler_threads else 0,
            timed=self._timed_faults,
        )
        if self._timed_faults is not None:
            self._timed_faults.changed = self._follow_timed_faults
        return self._faults.bound

    async def _migrate_state(self) -> None:
        stored = self._store.tables.meta(STATE_MIGRATIONS)
        pending = pending_migrations(self._service, stored)
        if stored != migration_record(self._service, stored):
            # Register first, so that an outdated copy of the database is refused unchanged.
            await self._register()
            report = self._report_migration
            migrator = Migrator(self._service, self._store, self._writer, self._owner, report)
            try:
                self._store = await migrator.migrate(pending, self._process.wall_ms())
            finally:
                self._is_migrating = False

    def _report_migration(self, progress: str) -> None:
        self._detail = progress
        self._is_migrating = True

    def _simulate_kill(self) -> None:
        """Exit to simulate a fault, without recording a crash against the running handler."""
        if self._quarantine is not None:
            self._quarantine.clear_marks()
        self._process.end(RuntimeError("a simulated crash"))

    def _trace(self, path: str, operations: Mapping[str, Operation]) -> Mapping[str, Operation]:
        from raytx.actors.runtime.tracing import open_service_spans  # noqa: PLC0415 - OpenTelemetry is loaded only if it is used

        self._spans = open_service_spans(path, self._spec.name, place_at(self._spec.data_dir).path)
        return operations if self._spans is None else self._spans.within(operations)

    async def _open_store(self) -> Store | None:
        """Open the database, or return None if its disk is full or failing."""
        if failure := await self._writer.result(self._try_open):
            self._report_unavailable(failure, self._spec.name)
        return self._store if self._has_store else None

    def _try_open(self) -> str:
        try:
            self._store = self._process.open_store(self._spec, self._service)
        except OSError as error:
            return str(error) or type(error).__name__
        self._has_store = True
        return ""

    def _why_not_serving(self) -> tuple[str, str]:
        """Return the error code and message for callers while the service is not serving."""
        return (
            ErrorCode.STORE_REFUSED if self._state == "refused" else ErrorCode.NOT_READY,
            self._detail or "the service is still recovering",
        )

    def _take(self, bundle: CommandBundle) -> str:
        """Queue a shard's messages, and return the shard's name as a peer."""
        peer = f"{bundle.sender}/{bundle.incarnation}"
        commands = (
            bundle.commands
            if self._faults is None
            else self._faults.filter_commands(bundle.commands)
        )
        self._note(bundle, commands)
        if commands:
            if self._spans is not None:
                self._spans.arrived(commands)
            self._admit([Work(command, peer) for command in commands])
        return peer

    def _obey(self, answers: list[CommandBundle]) -> None:
        """Queue the commits and rollbacks that the shards sent in reply to inquiries."""
        for bundle in answers:
            if decided := [
                command
                for command in bundle.commands
                if command.kind in (Kind.COMMIT, Kind.ROLLBACK)
            ]:
                # A flow that has woken is exempt again, and its finished rows must not be purged.
                self._note(bundle, decided)
                self._admit([Work(command, "") for command in decided])

    def _note(self, bundle: CommandBundle, _admitted: list[Command]) -> None:
        """Take over what a shard's message says beside its commands."""
        retention = self._retention.joined(bundle.watermark_ms, bundle.exempt)
        if retention is not self._retention and self._may_purge_by(bundle):
            self._retention = retention

    def _admit(self, works: list[Work]) -> None:
        trials = self._process.trials
        if trials is None or trials.is_over:
            self._enqueue(works)
        else:
            trials.admit(works, self._enqueue)

    def _report(self, outcomes: list[Handled]) -> None:
        if self._spans is not None:
            self._spans.delivered(outcomes)
        if (trials := self._process.trials) is not None and not trials.is_over:
            trials.note_replies(outcomes)
        if self._traffic is not None:
            self._traffic.note_replies()
        self._deliver(outcomes)

    def _send(self, by_peer: Mapping[str, list[Reply]]) -> None:
        for peer, replies in by_peer.items():
            self._server.put(
                peer, replies if self._faults is None else self._faults.filter_replies(replies)
            )

    def _log_reply(self, event: str, level: str, reply: Reply, status: str) -> None:
        log_event(
            event,
            level=level,
            transaction=reply.transaction,
            service=self._spec.name,
            step=reply.step,
            status=status,
            attempt=reply.attempt,
            code=reply.code,
            message=reply.message,
        )

    async def _register(self) -> None:
        """Register the database with the log, which rejects another one, or an older copy."""
        tables = self._store.tables
        delay_s = REGISTER_RETRY_S_MIN
        while True:
            try:
                reason = await self._owner.register(self._spec.name, tables.uuid, tables.sequence)
            except IndefiniteError as error:
                self._detail = f"waiting for the transaction log: {error.message}"
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 2, REGISTER_RETRY_S_MAX)
                continue
            if reason:
                raise DefiniteError(ErrorCode.STORE_REFUSED, f"{tables.name}: {reason}")
            self._detail = ""
            return

    async def _register_regularly(self) -> None:
        registered = self._store.tables.sequence
        while True:
            await asyncio.sleep(REGISTER_S)
            if self._store.tables.sequence != registered:
                registered = self._store.tables.sequence
                await self._register()

    async def _confirm(self) -> None:
        await self._writer.result(self._store.tables.confirm)

    def _progress(self) -> tuple[int, int] | None:
        """Return the writer's job and the number of handled messages, for the watchdog."""
        job = self._writer.jobs.progress()
        # Waiting for the database server does not count as stuck, because a restart would not help.
        if job is None or self._store.tables.waiting_for:
            return None
        return (job, self._handled())

    def _handled(self) -> int:
        return 0

    def _failed(self, error: BaseException) -> None:
        """Exit and be restarted, or report a refused database, which needs an operator."""
        if isinstance(error, DefiniteError):
            self._writer.call_on_loop(partial(self._refuse, error))
        else:
            self._exit(error)

    def _log_failure(self, message: str, error: BaseException) -> None:  # noqa: ARG002 - see `Actor`
        log_event("fatal", level="ERROR", service=self._spec.name, message=message)

    def _refuse(self, error: DefiniteError) -> None:
        self._detail = str(error)
        self._state = "refused"
        self._refusal = ActorRefusal(error.code, error.message, error.field)
        self._opened.set()
        log_event(
            "refused",
            level="ERROR",
            service=self._spec.name,
            code=error.code,
            message=error.message,
        )


def _encode_replies(replies: list[Reply], session: str = "") -> bytes:
    return encode(ReplyBundle(SCHEMA_VERSION, replies, session))
