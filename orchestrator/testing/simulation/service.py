"""The process of a service: the production actor, on a simulated event loop, clock and disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import msgspec

from raytx.actors.runtime.actor import ServiceActor, ServiceProcess
from raytx.actors.runtime.async_calls import (
    REPORT_AFTER_MS,
    CallsOnSameLoop,
    CallThread,
    undoes_unknown,
)
from raytx.actors.runtime.batch import BatchRunner
from raytx.actors.runtime.local import operations_of, runner_of
from raytx.actors.runtime.operation import Call, NotYet, Operation, Refused
from raytx.actors.runtime.provider import Provider
from raytx.actors.runtime.store import Store
from raytx.actors.runtime.virtual_time_loop import VirtualTimeLoop
from raytx.orchestrator.core.ids import partition_of
from raytx.orchestrator.core.messages import (
    SCHEMA_VERSION,
    Command,
    CommandBatch,
    Inquiry,
    Kind,
    Reply,
    ReplyBatch,
    Status,
)
from raytx.orchestrator.core.records import Decision, encode
from raytx.orchestrator.core.retry import CALL_MS_MAX
from raytx.orchestrator.core.settings import LogLevel, make_settings
from raytx.orchestrator.errors import ErrorCode, IndefiniteError
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import ParticipantSpec
from raytx.orchestrator.shard.actor import ServiceChannel
from raytx.orchestrator.storage.writer_thread import Job, Writer
from raytx.orchestrator.telemetry.watchdog import Watchdog
from raytx.orchestrator.testing.simulation.event_loop import SimulatedLoop
from raytx.orchestrator.testing.simulation.process import Message, SimulatedProcess
from raytx.orchestrator.testing.simulation.shard import SimulatedShard

if TYPE_CHECKING:
    from pydantic import BaseModel

    from raytx.actors.runtime.operation import State
    from raytx.orchestrator.core.settings import FaultSettings
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster

# How long a service waits for the answers to its questions about prepared steps
INQUIRE_MS_MAX = 2_000
# A sender hears of its message within this time after each thing that takes long: the batch before,
# the message's own, a call to the outside, and the batch after that
SILENT_MS_MAX = 2 * REPORT_AFTER_MS
DELAYS_MS = 50
_REPORTED = float("inf")
# Replies that a service may give to a shard that has lost its partition
_UNFENCED = (Status.FENCED, Status.ERROR, Status.WORKING, Status.NOT_SERVING)
_FINISHERS = (Kind.COMMIT, Kind.ROLLBACK)
_COMMANDS = msgspec.msgpack.Decoder(CommandBatch)
_REPLIES = msgspec.msgpack.Decoder(ReplyBatch)
_SETTLING = msgspec.msgpack.Decoder(list[Command])
_INQUIRIES = msgspec.msgpack.Encoder()
_WANTED = {
    Kind.COMMIT: Decision.COMMIT,
    Kind.PERFORM: Decision.COMMIT,
    Kind.ROLLBACK: Decision.ABORT,
}


class SimulatedService(SimulatedProcess):
    """One process of a service.

    Attributes:
        asked: by running call to the outside, the (transaction, step) that waits for it.
    """

    def __init__(self, cluster: SimulatedCluster, role: str, number: int) -> None:
        super().__init__(cluster, role, number)
        # It has what actors and their services need, and raises NotImplementedError for the rest
        self.loop = SimulatedLoop(self)  # type: ignore[abstract]
        self.serving = False
        self.asked: dict[asyncio.Task[Any], tuple[str, str]] = {}
        self._senders: dict[str, _Sender] = {}
        self._exchanges: set[asyncio.Task[bytes]] = set()
        self._actor: ServiceActor | None = None
        self._serving_ms = 0
        # Prepared steps that it has not asked about, and when their last message was answered
        self._held: dict[tuple[str, str], int] = {}

    @property
    def commands(self) -> list[Command]:
        """The commands of the batch that runs, or has run last."""
        return [work.command for work in self._actor._batch] if self._actor else []  # noqa: SLF001

    def boot(self) -> None:
        """Start the actor."""
        cluster = self.cluster
        faults = tuple(cluster.service_faults.items())
        settings = _settings(cluster.options.in_doubt_after_ms, faults)
        self.loop.run(self._start, ParticipantSpec(self.role, "", "", "", cluster.run, settings))

    def _start(self, spec: ParticipantSpec) -> None:
        self._actor = ServiceActor(spec, _Owners(self), _Process(self))

    def serves(self) -> None:
        """Note that the actor has opened its store."""
        assert self._actor is not None
        self.serving, self._serving_ms = True, self.cluster.now_ms
        self._held = dict.fromkeys(self._actor._store.open_keys(), self._serving_ms)  # noqa: SLF001
        self.cluster.reconnected(self.role)
        if self.cluster.stores.has_written(self.role):
            self.cluster.coverage.rebuilt()

    def on_commands(self, message: Message) -> None:
        """Handle a `CommandBatch` of a shard."""
        batch = _COMMANDS.decode(message.body)
        for command in batch.commands:
            if self.asked:
                self.cluster.coverage.arrived_while_asking(command, self.asked.values())
            if command.resolved:
                self.cluster.outside.resolved(self.role, command)
            wanted = _WANTED.get(command.kind)
            decided = self.cluster.decisions.get(command.transaction)
            if wanted is not None and (decided is None or decided.decision is not wanted):
                found = decided.decision.name if decided else "missing"
                self.cluster.violation(
                    "A",
                    f"{self.role} got {command.kind.name} of {command.transaction} {command.step}, "
                    f"but the durable decision is {found}",
                )
        peer = f"{batch.sender}/{batch.incarnation}"
        sender = self._senders.get(peer)
        if sender is None:
            sender = self._senders[peer] = _Sender(peer, batch.sender, batch.incarnation)
        for command in batch.commands:
            self._arrived(sender, command)
        self.loop.run(self._exchange, sender, message.body)

    def _arrived(self, sender: _Sender, command: Command) -> None:
        """Check that the service has not ignored what has come again or is decided now."""
        now_ms, key = self.cluster.now_ms, (command.transaction, command.step)
        name = f"{command.kind.name} of {command.transaction} {command.step}"
        before = sender.unanswered.get((*key, command.kind))
        since_ms = now_ms if before is None else before.since_ms
        batches_ms = 3 * min(self.cluster.options.slow_disk_ms, SILENT_MS_MAX)
        if self._silent_ms(since_ms) > SILENT_MS_MAX + batches_ms + DELAYS_MS:
            self.cluster.violation("L", f"{self.role} did not answer {name} until it came again")
        sender.unanswered[*key, command.kind] = _Unanswered(command, since_ms)
        if command.kind in _FINISHERS:
            held_ms = self._silent_ms(self._held.pop(key, now_ms))
            options = self.cluster.options
            if held_ms > 3 * (options.in_doubt_after_ms + options.slow_disk_ms) + INQUIRE_MS_MAX:
                self.cluster.violation(
                    "L", f"{self.role} held {key} for {held_ms} ms and did not ask until {name}"
                )

    def _silent_ms(self, since_ms: float) -> float:
        """Return for how long the process could have done something about what came then."""
        if not self.serving:
            return 0
        return self.cluster.now_ms - max(since_ms, self.continued_ms, self._serving_ms)

    def _exchange(self, sender: _Sender, payload: bytes) -> None:
        """Call the actor, which answers once it has replies."""
        sender.calls += 1
        assert self._actor is not None
        task = self.loop.create_task(self._actor.exchange(payload))
        self._exchanges.add(task)
        task.add_done_callback(partial(self._answered, sender))

    def _answered(self, sender: _Sender, task: asyncio.Task[bytes]) -> None:
        self._exchanges.discard(task)
        if task.cancelled():
            return
        payload = task.result()
        sender.calls -= 1
        replies = _REPLIES.decode(payload).replies
        if replies:
            self._post(sender, replies, payload)
        if sender.unanswered and not sender.calls:
            self._exchange(sender, sender.collecting)

    def _post(self, sender: _Sender, replies: list[Reply], payload: bytes) -> None:
        cluster = self.cluster
        cluster.worked.add(self.role)
        target = cluster.processes.get(sender.name)
        for reply in replies:
            is_new = self._replied(sender, reply)
            cluster.coverage.replied(self.role, reply, sender.name)
            if is_new and isinstance(target, SimulatedShard) and reply.status not in _UNFENCED:
                self._check_fence(target, partition_of(reply.transaction))
            if reply.status is Status.VIOLATION:
                what = f"{reply.kind.name} of {reply.transaction} {reply.step}"
                cluster.violation("M", f"{self.role}: {what}: {reply.message}")
        if target is not None:
            self.mail(target, "replies", payload)

    def _replied(self, sender: _Sender, reply: Reply) -> bool:
        """Return whether a reply answers the newest message; one to an earlier may be old."""
        key = (reply.transaction, reply.step)
        before = sender.unanswered.get((*key, reply.kind))
        if before is None:
            return False
        if ServiceChannel.settles(reply, before.command):
            del sender.unanswered[*key, reply.kind]
        else:
            sender.unanswered[*key, reply.kind] = before._replace(since_ms=_REPORTED)
        if reply.attempt != before.command.attempt:
            return False
        if reply.status is Status.YES:
            # A rollback that came before the answer may be calling outside already
            if self._actor is None or key not in self._actor._async_calls:  # noqa: SLF001
                self._held[key] = self.cluster.now_ms
        elif reply.status is Status.ACK:
            self._held.pop(key, None)
        return True

    def calls_outside(self, task: asyncio.Task[Any], command: Command) -> None:
        """Note that a call to the outside begins; meanwhile the step is not asked about."""
        key = (command.transaction, command.step)
        self.asked[task] = key
        self._held.pop(key, None)
        self.loop.blocks_connections = True

    def called_outside(self, task: asyncio.Task[Any]) -> None:
        """Note that a call to the outside has ended."""
        del self.asked[task]
        self.loop.blocks_connections = bool(self.asked)

    def asks(self, inquiry: Inquiry) -> None:
        """Note that the service asks for the decision of a step."""
        self.cluster.coverage.asks()
        self._held.pop((inquiry.transaction, inquiry.step), None)

    def _check_fence(self, shard: SimulatedShard, partition: int) -> None:
        """Check that after a reply to one shard no other shard of a lower epoch gets any."""
        epoch = shard.core.epochs.get(partition)
        if epoch is None:
            return
        highest, last = self.cluster.last_replies.get((self.role, partition), (0, ""))
        if epoch < highest or (epoch == highest and last != shard.name):
            self.cluster.violation(
                "F",
                f"{self.role} answers {shard.name} with epoch {epoch} of partition {partition} "
                f"after {last} with epoch {highest}",
            )
        self.cluster.last_replies[self.role, partition] = (epoch, shard.name)

    def stop(self) -> None:
        """Cancel all tasks: one that waits refers to itself."""
        actor = self._actor
        if actor is not None:
            calls = vars(actor).get("_async_calls")
            running = calls.tasks() if calls else []
            tasks = [*actor._tasks, *running, *self.asked, *self._exchanges]  # noqa: SLF001
            self.loop.run(_cancel, tasks)
            vars(actor._writer).clear()  # noqa: SLF001
            vars(actor).clear()
            self._actor = None


class _Unanswered(NamedTuple):
    """A command without a final reply, and since when its sender has heard nothing of it."""

    command: Command
    since_ms: float


class _Sender:
    """What a shard's process knows of its commands to a service.

    Attributes:
        name: of the process.
        unanswered: commands without a final reply, by transaction, step and kind.
        calls: how many calls are waiting for replies.
        collecting: a call without commands.
    """

    __slots__ = ("calls", "collecting", "name", "unanswered")

    def __init__(self, name: str, role: str, incarnation: str) -> None:
        self.name, self.calls = name, 0
        self.unanswered: dict[tuple[str, str, Kind], _Unanswered] = {}
        self.collecting = encode(CommandBatch(SCHEMA_VERSION, role, incarnation, [], 0, []))


class _Process(ServiceProcess):
    """The actor's process, as the simulation makes it."""

    def __init__(self, service: SimulatedService) -> None:
        self._service, self._cluster = service, service.cluster
        self.monotonic_s = service.loop.time

    def wall_ms(self) -> int:
        return self._cluster.wall_ms

    def configure_logging(self, role: str, data_dir: str, level: LogLevel) -> None:
        """Leave the logging of this process as it is."""

    def load_operations(self, spec: ParticipantSpec) -> Mapping[str, Operation]:
        return _operations(self._cluster.app, spec.name)

    def open_store(self, spec: ParticipantSpec) -> Store:
        return Store(self._cluster.stores.open_service(spec.name))

    def make_runner(
        self,
        spec: ParticipantSpec,
        operations: Mapping[str, Operation],
        store: Store,
        provider: Provider,
    ) -> BatchRunner:
        return runner_of(self._cluster.app.by_service[spec.name], operations, store, provider)

    def open_quarantine(self, spec: ParticipantSpec, store: Store) -> None:
        """Have none: a simulated process never ends within a handler."""

    def make_writer(self, name: str, failed: Callable[[BaseException], None]) -> Writer:
        return _SimulatedWriter(name, failed, self._service)

    def make_call_thread(self, service: str) -> CallThread:
        del service
        return CallsOnSameLoop()

    def make_watchdog(self, stuck_after_ms: int) -> Watchdog:
        del stuck_after_ms
        return _NO_WATCHDOG

    def start_serving(self) -> None:
        self._service.serves()

    def end(self, error: BaseException) -> NoReturn:
        raise error


class _SimulatedWriter(Writer):
    """Has no thread: a job takes as long as a commit, and its result comes at once then."""

    def __init__(
        self, name: str, failed: Callable[[BaseException], None], service: SimulatedService
    ) -> None:
        self._service = service
        super().__init__(name, failed)

    def run(
        self,
        work: Callable[[], Any],
        done: Callable[[Any], None],
        *,
        short: bool = False,
        writes: bool = True,
    ) -> None:
        """Queue a job; which ones run on the loop depends on real time, so none does."""
        del short, writes
        super().run(work, done)

    def _start_thread(self, name: str) -> Callable[[Job | None], None]:
        del name
        return self._run_later

    def _run_later(self, job: Job | None) -> None:
        if job is None:
            return
        service = self._service
        if service.serving:
            delay_s = service.cluster.commit_ms(service.role) / 1_000
            service.loop.call_later(delay_s, self._run_on_loop, job)
        else:
            service.loop.call_soon(self._run_on_loop, job)


class _NoWatchdog(Watchdog):
    """Nothing is stuck where only simulated time passes."""

    def __init__(self) -> None: ...

    def watch(
        self, what: str, progress: Callable[[], object], thread: Callable[[], int]
    ) -> None: ...

    def start(self) -> None: ...


_NO_WATCHDOG = _NoWatchdog()


class _Owners:
    """A service's calls to the log and to shards, as simulated messages."""

    def __init__(self, service: SimulatedService) -> None:
        self._service = service

    async def register(self, name: str, uuid: str, sequence: int) -> str:
        """Accept the database."""
        del name, uuid, sequence
        return ""

    async def ask(self, inquiries: list[Inquiry]) -> list[Command]:
        """Ask the shards that own the transactions."""
        service = self._service
        answers: list[asyncio.Future[list[Command]]] = []
        for inquiry in inquiries:
            service.asks(inquiry)
            answers.append(service.loop.create_future())
            # Not sent from here: a crash has to reach the loop, and a task would keep it
            service.loop.call_soon(self._inquire, inquiry, answers[-1])
        done, _ = await asyncio.wait(answers, timeout=INQUIRE_MS_MAX / 1_000)
        if not done:
            raise IndefiniteError(ErrorCode.UNREACHABLE, "no shard answered")
        commands = [command for answer in answers if answer in done for command in answer.result()]
        service.cluster.coverage.settled(commands)
        return commands

    def _inquire(self, inquiry: Inquiry, answer: asyncio.Future[list[Command]]) -> None:
        service, partition = self._service, partition_of(inquiry.transaction)

        def owned(owner: tuple[int, int, str]) -> None:
            body = _INQUIRIES.encode([inquiry])
            service.call(f"shard-{owner[0]}", "inquire", lambda: body, settle, again=False)

        def settle(payload: bytes) -> None:
            if not answer.done():
                service.loop.run(answer.set_result, _SETTLING.decode(payload))

        service.call("log", "owner", lambda: partition, owned, again=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class _SimulatedOperation(Operation):
    """An operation whose calls to the outside take simulated time, or are never answered."""

    inner: Operation

    async def call_external(
        self, command: Command, request: BaseModel, result: BaseModel | None = None
    ) -> Any:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert isinstance(loop, SimulatedLoop)
        assert isinstance(loop.process, SimulatedService)
        assert task is not None
        service, cluster = loop.process, loop.process.cluster
        service.calls_outside(task, command)
        try:
            wrong = cluster.outside.called(service.role, command)
            if wrong:
                loop.call_soon(cluster.violation, "X", wrong)
            if self.is_async:
                return await _Request(service, self.inner, command, request, result).answer
            if cluster.faulty and cluster.rng.hits("hang", cluster.options.hang):
                await asyncio.sleep(2 * CALL_MS_MAX / 1_000)
            await asyncio.sleep(cluster.rng.between("ask", 1, 900) / 1_000)
            return await self.inner.call_external(command, request)
        finally:
            service.called_outside(task)

    def start(self, command: Command, state: State, request: BaseModel, answer: Any) -> Any:
        return self.inner.start(command, state, request, answer)

    def finish(self, command: Command, state: State, request: BaseModel, result: BaseModel) -> None:
        self.inner.finish(command, state, request, result)


class _Request:
    """A request of an `async def` handler to its provider.

    It has its effect when it arrives, whatever has become of the process that sent it. With faults
    it arrives late, twice or never, or its answer is lost.

    Attributes:
        answer: what the handler returns or raises.
    """

    def __init__(
        self,
        service: SimulatedService,
        operation: Operation,
        command: Command,
        request: BaseModel,
        result: BaseModel | None,
    ) -> None:
        self.answer: asyncio.Future[Any] = service.loop.create_future()
        self._service, self._command = service, command
        self._call = partial(operation.call_external, command, request, result)
        self._key = Call.of(command, undoes_unknown=undoes_unknown(command, result)).request_key
        cluster = service.cluster
        fault, again_ms = _fault_of(service, operation.call_ms_max)
        self._is_answered = fault not in ("late", "lost")
        soon_ms = cluster.rng.between("ask", 1, min(900, operation.call_ms_max))
        if fault != "never":
            cluster.after(again_ms if fault == "late" else soon_ms, None, self._arrive)
        if fault == "twice":
            cluster.after(soon_ms + again_ms, None, self._arrive)

    def _arrive(self) -> None:
        service, error, returned = self._service, None, None
        books = service.cluster.outside.books[service.role]
        try:
            with books.opened_for(self._command.transaction, self._command.step):
                returned = _loop().finish(self._call())
        except Exception as raised:  # noqa: BLE001 - the handler's caller gets it
            error = raised
        if error is None and not isinstance(returned, Refused | NotYet):
            wrong = service.cluster.outside.did(service.role, self._command, self._key)
            if wrong:
                service.cluster.violation("X", wrong)
        if self._is_answered:
            service.after(0, partial(service.loop.run, self._settle, returned, error))

    def _settle(self, returned: Any, error: Exception | None) -> None:
        if self.answer.done():
            return
        if error is None:
            self.answer.set_result(returned)
        else:
            self.answer.set_exception(error)


def _fault_of(service: SimulatedService, call_ms_max: int) -> tuple[str, int]:
    """Return the fault of a service's next request to its provider, "" if it has none.

    The second value says when a late request arrives. That is no longer after it was sent than a
    call may take.
    """
    cluster, rng = service.cluster, service.cluster.rng
    if cluster.provider_fault_of is not None:
        return cluster.provider_fault_of(service.role) or ("", 0)
    if not cluster.faulty or not rng.hits("hang", cluster.options.hang):
        return "", 0
    return rng.pick("provider", ("late", "twice", "never", "lost")), rng.between(
        "ask", 1, call_ms_max
    )


@lru_cache(maxsize=1)
def _loop() -> VirtualTimeLoop:
    return VirtualTimeLoop()


@lru_cache(maxsize=256)
def _operations(app: App, service: str) -> Mapping[str, Operation]:
    operations = operations_of(app.by_service[service])
    return {name: _simulated(one) if one.asks else one for name, one in operations.items()}


def _simulated(inner: Operation) -> Operation:
    return _SimulatedOperation(**inner.parts(), inner=inner)


@lru_cache(maxsize=256)
def _settings(in_doubt_after_ms: int, faults: tuple[tuple[str, FaultSettings], ...]) -> bytes:
    return make_settings(
        in_doubt_after_ms=in_doubt_after_ms,
        log_level=LogLevel.OFF,
        metrics_ms=0,
        faults=dict(faults),
    ).pack()


def _cancel(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
