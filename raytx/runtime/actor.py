"""The base class of the Ray actors: the transaction log, the shards and the services."""

from __future__ import annotations

import asyncio
import gc
import os
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn, Protocol

import msgspec

from raytx.app_code.cpu_limit import thread_limit
from raytx.app_code.time_limit import TimeLimit
from raytx.application.app import App, load_app
from raytx.definitions.settings import LogLevel, Transport, unpack_settings
from raytx.errors import DefiniteError, IndefiniteError
from raytx.patience import stretched
from raytx.rpc.bundling import LONG_POLL_S
from raytx.rpc.server import Endpoint
from raytx.rpc.shortcuts import Shortcut
from raytx.rpc.silent_connections import WatchedConnections
from raytx.rpc.transport import ActorConnections, MakePort
from raytx.runtime.faulty_network import FaultyNetwork
from raytx.runtime.own_deployment import become_actor_of
from raytx.runtime.timed_faults import TimedFaults
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import is_outdated
from raytx.storage.system import this_host
from raytx.storage.writer_thread import Writer
from raytx.telemetry.cpu_time import cpu_reading
from raytx.telemetry.event_log import configure_logging, log_event
from raytx.telemetry.export import export
from raytx.telemetry.printed_output import keep_printed_output
from raytx.telemetry.traffic_log import TrafficLog, open_traffic_log
from raytx.telemetry.watchdog import Watchdog
from raytx.wire.runs import is_reload, is_replica, is_upgrade, of_start
from raytx.wire.statuses import ActorRefusal, status_fields
from raytx.wire.timed_faults import FaultOrder

# How often an actor whose store is on a database server confirms that it still owns the store.
CONFIRM_EVERY_S = 2.0
OPEN_RETRY_S = 1.0
# How often an actor that stands by reads the record, in case its supervisor was killed.
STANDBY_POLL_S = 1.0
# A replica's actors may stand by for months, and do not outlive their supervisor.
REPLICA_POLL_S = 10.0

# How many collections of a younger generation trigger one of the middle and the oldest generation.
_OLDER_THRESHOLDS = (50, 100)


class ActorEnded(BaseException):
    """Unwinds the stack of an actor at the point where its process would have exited."""


class ActorSpec(Protocol):
    """The constructor arguments that all actors have."""

    @property
    def data_dir(self) -> str: ...

    @property
    def deployment(self) -> str:
        """The Ray namespace."""

    @property
    def run(self) -> str: ...

    @property
    def settings(self) -> bytes:
        """The result of `Settings.pack`."""


class Process:
    """The process that an actor runs in. Simulations supply one with a fake clock and disk."""

    # Python's default suits small programs, and would trigger hundreds of collections per second.
    # None keeps that default.
    new_objects_max: int | None = 100_000
    # Whether the actor has this process to itself, and therefore reaches others over a network.
    is_own = True

    def __init__(self) -> None:
        self.monotonic_s: Callable[[], float] = time.monotonic

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def new_id(self) -> str:
        """Return a name that no other incarnation or session has."""
        return uuid.uuid4().hex

    def stretched(self, limit_s: float) -> float:
        """Adapt a time limit to the machine's load."""
        return stretched(limit_s)

    def load_app(self, path: str) -> App:
        return load_app(path)

    def is_shared(self, data: str) -> bool:
        """Return whether the data is on a server, which may fail over."""
        return place_at(data).is_shared

    def current_run(self, data: str, run: str) -> str:
        """Return the run that the record names, or "" if it is not of the same start as `run`.

        Raises E_UNREACHABLE if the database does not answer.
        """
        with suppress(DefiniteError):
            place = place_at(data)
            record = place.running() or place.record()
            if record is not None and of_start(record.run) == of_start(run):
                return record.run
        return ""

    def may_begin(self, data: str, run: str) -> bool:
        """Whether the actors of a run can stop standing by. Raises E_UNREACHABLE."""
        if is_upgrade(run) and is_outdated(place_at(data)):
            return False
        return self.current_run(data, run) == run

    def folder_for_faults(self, data: str, run: str) -> Path | None:
        """Return where the actors of this machine keep the timed faults of a rehearsal."""
        return place_at(data).path / "marks" / ".faults" / of_start(run)

    def port_maker(
        self, deployment: str, transport: Transport, refused: Counter[str]
    ) -> ActorConnections:
        from raytx.rpc.ray_calls import port_maker  # noqa: PLC0415 - ray is slow to import, and readers of databases do not need it

        return port_maker(deployment, transport, refused)

    def shortcut_to(self, _actor: str, /) -> Shortcut | None:
        """Return the direct way to a service's actor, if that shares this event loop."""
        return None

    def configure_logging(self, role: str, data: str, level: LogLevel) -> TrafficLog | None:
        """Set up the event log, and return the log for the actor's ordinary work."""
        folder = place_at(data).path
        configure_logging(role, folder, level)
        # Only Ray's workers have this variable. Any other process keeps its own output.
        is_on_ray = "RAY_RAYLET_PID" in os.environ
        if is_on_ray:
            keep_printed_output(role, folder / "logs")
        return open_traffic_log(role, folder / "logs", level, is_on_ray=is_on_ray)

    def make_writer(self, name: str, failed: Callable[[BaseException], None]) -> Writer:
        return Writer(name, failed)

    def make_watchdog(self, stuck_after_ms: int) -> Watchdog:
        return Watchdog(stuck_after_ms)

    def time_limit(self) -> TimeLimit:
        """Return the limit for the app's code that runs in the calling thread."""
        return thread_limit()

    def start_standby(self) -> None:
        """Collect the garbage of the imports now, instead of while callers wait."""
        self.start_serving()

    def start_serving(self) -> None:
        tune_garbage_collector(self.new_objects_max)

    def end(self, error: BaseException) -> NoReturn:  # noqa: ARG002 - a simulation reports it
        """Exit the process at once because of an error."""
        os._exit(1)


class Actor:
    """An asynchronous Ray actor that opens its store in the background, and then serves.

    The actor's state is "recovering" at first. The state then becomes "serving", or "refused" if
    the actor cannot use its data. During a reload, the new actors are in "standby" until the
    handover. `methods` lists the methods that other processes may call over a socket.
    """

    def __init__(
        self,
        name: str,
        spec: ActorSpec,
        methods: Mapping[str, Callable[[Any], Awaitable[bytes]]],
        process: Process | None = None,
    ) -> None:
        self._process = process or Process()
        self._name = name
        self._deployment = spec.deployment
        become_actor_of(spec.deployment)
        self._settings = unpack_settings(spec.settings)
        self._state = "recovering"
        self._detail = ""
        self._serving_since_s: float | None = None
        self._refusal: ActorRefusal | None = None
        # This event is set once the actor is serving, or has refused to serve.
        self._opened = asyncio.Event()
        self._record_changed = asyncio.Event()
        self._endpoint = Endpoint({**methods, "ping": self.ping})
        self._watchdog = self._process.make_watchdog(self._settings.stuck_after_ms)
        self._tasks: set[asyncio.Task[None]] = set()
        # Only a rehearsal has these two.
        self._timed_faults: TimedFaults | None = None
        self._network: FaultyNetwork | None = None
        if self._settings.is_rehearsal and (
            folder := self._process.folder_for_faults(spec.data_dir, spec.run)
        ):
            self._timed_faults = TimedFaults(name, folder, self._process.wall_ms)
            self._network = FaultyNetwork(self._timed_faults)

    async def ping(self, _payload: bytes = b"") -> bytes:
        """Answer at once, in any state."""
        return b""

    async def pulse(self) -> str:
        """Show the supervisor that this process runs, and name its host. Any thread may call it."""
        return this_host()

    async def take_fault(self, payload: bytes) -> bytes:
        """Obey a `FaultOrder`. The answer is empty outside a rehearsal."""
        if self._timed_faults is None:
            return b""
        self._timed_faults.obey(msgspec.msgpack.decode(payload, type=FaultOrder))
        return b"taken"

    async def report_faults(self, fault_id: bytes) -> bytes:
        """Return a list with the `FaultReport` of one fault, or for b"" of those that are on."""
        faults = self._timed_faults
        return msgspec.msgpack.encode(faults.reports(fault_id.decode()) if faults else [])

    async def endpoint(self, host: str) -> bytes:
        """Return the msgpack-encoded `Address` at which processes on a host can connect."""
        return await self._endpoint.address(host)

    async def close_endpoint(self) -> None:
        """Close the actor's connections, as the exit of its process would."""
        await self._endpoint.close()

    async def read_record(self) -> bytes:
        """Tell an actor that stands by to read the record now."""
        self._record_changed.set()
        return b""

    def _port_maker(self, namespace: str = "") -> MakePort:
        """Return ports to the actors of this run, or of the run with the given namespace."""
        connections = self._process.port_maker(
            namespace or self._deployment, self._settings.transport, self._endpoint.refused
        )
        if self._network is not None:
            return WatchedConnections(self._network.connections(connections))
        return WatchedConnections(connections) if self._process.is_own else connections

    def _shortcut_to(self, actor: str) -> Shortcut | None:
        shortcut = self._process.shortcut_to(actor)
        if shortcut is None or self._network is None:
            return shortcut
        return self._network.shortcut(actor, shortcut)

    async def _stand_by(self, data: str, run: str) -> None:
        """Wait until the record names this actor's run, which a replaced run waits for in vain."""
        if not (is_reload(run) or is_replica(run) or is_upgrade(run)) and (
            # A database server refuses the actors of a replaced run by itself.
            self._process.is_shared(data) or self._process.current_run(data, run) in ("", run)
        ):
            return
        self._process.start_standby()
        while True:
            self._record_changed.clear()
            try:
                if await asyncio.to_thread(self._process.may_begin, data, run):
                    self._state = "recovering"
                    self._detail = ""
                    return
                self._state = "standby"
                self._detail = ""
            except IndefiniteError as error:
                self._report_unavailable(error.message)
            poll_s = REPLICA_POLL_S if is_replica(run) and not self._detail else STANDBY_POLL_S
            with suppress(TimeoutError):
                await asyncio.wait_for(self._record_changed.wait(), poll_s)

    def _status(self, role: str, *, epoch: int, restarts: int, **own: Any) -> bytes:
        """Encode the status. `own` has the `status_fields` of the actor's role."""
        common = status_fields(
            role=role,
            name=self._name,
            pid=os.getpid(),
            node=os.uname().nodename,
            epoch=epoch,
            state=self._state,
            serving_ms=self._serving_ms(),
            restarts=restarts,
            detail=self._detail,
            figures=self._metrics(),
            cpu=cpu_reading(),
        )
        if self._timed_faults is not None:
            common |= status_fields(timed_faults=self._timed_faults.reports())
        refusal = status_fields(refusal=self._refusal) if self._refusal else {}
        return msgspec.msgpack.encode(common | refusal | own)

    def _serving_ms(self) -> int | None:
        since_s = self._serving_since_s
        return None if since_s is None else round((self._process.monotonic_s() - since_s) * 1_000)

    def _metrics(self) -> dict[str, Any]:
        raise NotImplementedError

    def _start_serving(self) -> None:
        self._process.start_serving()
        if self._timed_faults is not None:
            self._timed_faults.read_files()
        self._state = "serving"
        self._detail = ""
        self._serving_since_s = self._process.monotonic_s()
        self._opened.set()
        if every_ms := self._settings.metrics_ms:
            self._spawn(export(self._name, self._deployment, self._metrics, every_ms))

    async def _serves(self) -> bool:
        """Wait until the actor has opened its store, up to the time limit for holding a call."""
        try:
            await asyncio.wait_for(self._opened.wait(), LONG_POLL_S)
        except TimeoutError:
            return False
        return self._state == "serving"

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a background task whose failure also fails the actor."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed(error)

    async def _open_with_retries[T](self, open_store: Callable[[], Awaitable[T | None]]) -> T:
        """Call `open_store` until it returns a store instead of None.

        The actor does not serve meanwhile, so nothing is lost.
        """
        while (store := await open_store()) is None:  # noqa: ASYNC110 - no event reports room on a disk
            await asyncio.sleep(OPEN_RETRY_S)
        return store

    def _report_unavailable(self, failure: str, service: str = "") -> None:
        """Report in the status why the database cannot be opened, and log the first failure."""
        if not self._detail:
            log_event("store_unavailable", level="ERROR", service=service, message=failure)
        self._detail = f"the database is temporarily unavailable: {failure}"

    async def _confirm_regularly(
        self, confirm: Callable[[], Awaitable[object]], every_s: float = CONFIRM_EVERY_S
    ) -> None:
        """Check ownership even when idle, in case a successor took over or a failover occurred."""
        while True:
            await asyncio.sleep(every_s)
            await confirm()

    def _failed(self, error: BaseException) -> None:
        self._exit(error)

    def _exit(self, error: BaseException) -> None:
        """Exit the process, whose memory may be inconsistent. The durable state stays valid."""
        try:
            # An actor that has ended itself has already logged why.
            if not isinstance(error, ActorEnded):
                self._log_failure(f"{type(error).__name__}: {error}", error)
        finally:
            # Exit even if the log line cannot be written.
            self._process.end(error)

    def _log_failure(self, message: str, error: BaseException) -> None:  # noqa: ARG002 - a shard logs its traceback
        log_event("crashed", level="ERROR", message=message)


def tune_garbage_collector(new_objects_max: int | None = Process.new_objects_max) -> None:
    """Exclude all existing objects from garbage collection, and collect new ones rarely.

    The actors' code creates almost no reference cycles. With None, Python's thresholds stay.
    """
    gc.collect()
    gc.freeze()
    if new_objects_max is not None:
        gc.set_threshold(new_objects_max, *_OLDER_THRESHOLDS)
