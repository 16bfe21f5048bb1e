"""What an actor gets instead of a process of its own."""

from __future__ import annotations

import asyncio
import decimal
import threading
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, Protocol, cast
from weakref import WeakSet

import msgspec

from raytx.actors.runtime.handlers.quarantine import (
    CALLING,
    CrashMarks,
    MarkSlot,
    Quarantine,
    mark_calls,
)
from raytx.actors.runtime.handlers.suspects import CRASHES_MAX, Mark, crash_mark_of, stored_suspects
from raytx.actors.runtime.handlers.trials import CrashTrials
from raytx.actors.runtime.participant_actor import ParticipantActor
from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.runtime.providers.async_calls import CallThread
from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.stored_state.store import Store
from raytx.app_code.user_code import is_app_error, use_decimal_context_here
from raytx.application.app import App
from raytx.application.participant import Participant, ParticipantSpec
from raytx.definitions.settings import LogLevel, Transport
from raytx.deploy.in_process.actor_writer import ActorWriter
from raytx.deploy.in_process.external_calls import AppLoopThread
from raytx.deploy.in_process.lock_keeper import LOCK_KEEPER
from raytx.deploy.in_process.loop import LIFETIME, ActorEnded, DebuggerClock, Lifetime, SharedLoop
from raytx.lending.concurrency.forks import after_fork
from raytx.orchestrator.transaction_log.actor import LogProcess, LogSpec
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.rpc.service_pools import POOLS, ServicePools
from raytx.rpc.shortcuts import Receive, Shortcut
from raytx.rpc.transport import ActorConnections
from raytx.runtime.actor import Actor
from raytx.storage.engines import place_at
from raytx.storage.sqlite.tables import SqliteTables
from raytx.storage.tables import Tables
from raytx.storage.writer_thread import Writer
from raytx.telemetry.event_log import ActorEvents, send_events_to
from raytx.telemetry.traffic_log import TrafficLog, open_traffic_log
from raytx.telemetry.watchdog import Watchdog

# The loops on which external calls set their services' crash marks.
_MARKING: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()


class Surroundings(Protocol):
    """What the incarnations of one deployment share.

    `release` is the digest of the code if a service manager restarts this process, and else "".
    """

    app: App
    release: str
    decimals: decimal.Context
    clock: DebuggerClock
    loop: SharedLoop
    calls: dict[str, AppLoopThread]
    events: ActorEvents
    ports: ActorConnections
    trials: CrashTrials | None

    def current(self, name: str) -> Incarnation:
        """Return an actor's latest incarnation."""

    def ended(self, incarnation: Incarnation, error: BaseException) -> None:
        """Replace an incarnation; called on the loop."""

    def stuck(self, what: str, stuck_ms: int, stack: str, thread: int) -> None:
        """Handle work that makes no progress; called in a watchdog's thread."""


class Incarnation(LogProcess, ServiceProcess, Lifetime):
    """Runs one actor until `end` or `halt`, and keeps track of what the actor has opened."""

    is_own = False

    def __init__(self, name: str, around: Surroundings) -> None:
        Lifetime.__init__(self)
        self.name = name
        self._around = around
        self.monotonic_s = around.clock.now_s
        self.actor: Actor | None = None
        self.trials = around.trials
        self.has_served = False
        self.writers: list[ActorWriter] = []
        self._watchdogs: list[Watchdog] = []
        self._tables: list[Tables] = []
        self._log: LogStore | None = None
        self.quarantine: Quarantine | None = None
        # Start from an empty context, so that handlers do not see the caller's context variables.
        self.context = Context()
        self.context.run(LIFETIME.set, self)
        self.context.run(POOLS.set, ServicePools())
        self.context.run(use_decimal_context_here, around.decimals)
        self.context.run(send_events_to, around.events, name.removeprefix("service-"))

    def load_app(self, _path: str) -> App:
        return self._around.app

    def warn(self, service: Participant, event: str, text: str) -> None:
        # A handler's own context does not name the event sink.
        self.context.copy().run(super().warn, service, event, text)

    def port_maker(
        self, _deployment: str, _transport: Transport, _: Counter[str]
    ) -> ActorConnections:
        return self._around.ports

    def shortcut_to(self, actor: str) -> Shortcut:
        return _Shortcut(self, partial(self._around.current, actor))

    def post(self, sender: Lifetime, receive: Callable[..., None], *message: object) -> None:
        """Let this actor receive a message soon, unless it or the sender has ended by then."""

        def deliver() -> None:
            if not (self.is_over or sender.is_over):
                receive(*message)

        self._around.loop.call_soon(deliver, context=self.context.copy())

    def configure_logging(self, role: str, data: str, level: LogLevel) -> TrafficLog | None:
        """Leave the program's logging as it is. The actor's context names the event sink."""
        return open_traffic_log(role, place_at(data).path / "logs", level)

    def make_writer(self, name: str, failed: Callable[[BaseException], None]) -> Writer:
        self.writers.append(ActorWriter(name, failed, self))
        return self.writers[-1]

    def make_watchdog(self, stuck_after_ms: int) -> Watchdog:
        self._watchdogs.append(_PatientWatchdog(stuck_after_ms, self._around))
        return self._watchdogs[-1]

    def make_call_thread(self, service: str) -> CallThread:
        return _SharedCalls(self._around.calls[service], self._blame)

    def open_log(self, spec: LogSpec, retention_ms: int) -> LogStore:
        store = self._log = super().open_log(spec, retention_ms)
        self._opened(store.tables)
        return store

    def open_store(self, spec: ParticipantSpec, service: Participant) -> Store:
        store = super().open_store(spec, service)
        self._opened(store.tables)
        return store

    def open_quarantine(self, spec: ParticipantSpec, store: Store) -> Quarantine | None:
        marks = place_at(spec.data_dir).path / "marks" / spec.name
        # A handler that ends the whole process also ends the run, so count its crashes by release.
        release = self._around.release
        kind = _ProcessQuarantine if release else _ExceptionQuarantine
        self.quarantine = kind.open(
            spec.name, store, release or spec.run, marks, may_have_crashed=bool(release)
        )
        return self.quarantine

    def close_marks(self, culprit: int = 0) -> Mark | None:
        """See `CrashMarks.close`."""
        return self.quarantine.marks.close(culprit) if self.quarantine else None

    def start_standby(self) -> None:
        """Do nothing, since the actor has not served yet."""

    def start_serving(self) -> None:
        """Leave the program's garbage collector as it is."""
        self.has_served = True

    def end(self, error: BaseException) -> NoReturn:
        """End the actor from any of its threads, and have it replaced."""
        if not self.is_over:
            self.is_over = True
            loop = self._around.loop
            if threading.current_thread() is loop.thread:
                # Halt at once, so that no waiting call is answered from inconsistent memory.
                self.halt()
            loop.call_soon_threadsafe(self._around.ended, self, error, context=Context())
        raise ActorEnded

    def halt(self) -> None:
        """Stop everything that the actor would still do; called on the loop."""
        self.is_over = True
        for watchdog in self._watchdogs:
            watchdog.close()
        for writer in self.writers:
            writer.stop()
        self._around.loop.cancel_tasks_of(self)

    def release(self, wait_s: float) -> bool:
        """Close the store of a halted actor. Return False if a job is still using the store."""
        for writer in self.writers:
            writer.own_thread.join(wait_s)
            if writer.own_thread.is_alive():
                return False
        if self._log is not None:
            self._log.close_mark()
        while self._tables:
            # The next owner recovers the store as it would after a crash.
            with suppress(OSError):
                self._tables.pop().close()
        return True

    def _opened(self, tables: Tables) -> None:
        self._tables.append(tables)
        if isinstance(tables, SqliteTables):
            LOCK_KEEPER.keep(tables.database.path)

    def _blame(self, error: BaseException) -> None:
        """Leave a crash mark for the external call that has raised an exception."""
        if self.quarantine is not None and (command := CALLING.get()) is not None:
            self.quarantine.run(MarkSlot.CALLS, crash_mark_of(command), _raise, error)


class _Shortcut(NamedTuple):
    shard: Incarnation
    service: Callable[[], Incarnation]

    def is_open(self, session_id: str) -> bool:
        service = self.service()
        actor = service.actor
        if service.is_over or not isinstance(actor, ParticipantActor):
            return False
        return actor.has_session(session_id)

    def send(self, payload: bytes, receive: Receive) -> None:
        service = self.service()
        answer = partial(self.shard.post, service, receive)
        service.post(self.shard, cast("ParticipantActor", service.actor).accept, payload, answer)


class _PatientWatchdog(Watchdog):
    """A watchdog that waits for debuggers, and has no timer that could kill the process."""

    def __init__(self, stuck_after_ms: int, around: Surroundings) -> None:
        super().__init__(stuck_after_ms, end=self._report, guards_gil=False)
        self._around = around
        self._debugger_clock = around.clock

    def check(self) -> None:
        if not self._debugger_clock.is_stopped:
            super().check()

    def _report(self, what: str, stuck_ms: int, stack: str) -> None:
        self._around.stuck(what, stuck_ms, stack, self.stuck_thread)


class _SharedCalls(CallThread):
    """One service's view of the thread that runs the external calls of all services."""

    def __init__(self, shared: CallThread, blame: Callable[[BaseException], None]) -> None:
        super().__init__("")
        self._shared = shared
        self._blame = blame

    @property
    def ident(self) -> int:
        return self._shared.ident

    def progress(self) -> object:
        return self._shared.progress()

    async def run(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        try:
            return await self._shared.run(call)
        except BaseException as error:
            if not is_app_error(error) and not isinstance(error, asyncio.CancelledError):
                self._blame(error)
            raise

    async def is_blocked(self) -> bool:
        return await self._shared.is_blocked()


class _ExceptionQuarantine(Quarantine):
    async def watch_tasks(self) -> None:
        """Do nothing. Only an exception can end an actor here, and `_SharedCalls` sees those."""


class _ProcessQuarantine(Quarantine):
    """Counts the decisive crash only against a step that was on trial in the crashed process.

    Replicas with folders of their own count a crash only at their next takeover. By then, later
    crashes may have put a step on trial that has never run alone.
    """

    def __init__(self, service: str, store: Store, run: str, marks: CrashMarks) -> None:
        file = marks.path.with_name(f"{marks.path.name}.on-trial")
        stored = stored_suspects(store, run)
        untried = {key for key, one in stored.items() if key[0] and one.crashes == CRASHES_MAX - 1}
        with suppress(OSError, msgspec.DecodeError):
            untried -= msgspec.msgpack.decode(file.read_bytes(), type=set[Key])
        marks.found = [mark for mark in marks.found if (mark.transaction, mark.step) not in untried]
        super().__init__(service, store, run, marks)
        with suppress(OSError):
            file.write_bytes(msgspec.msgpack.encode(self.on_trial()))

    async def watch_tasks(self) -> None:
        """The loop runs the calls of all services, and each must set its own service's mark."""
        loop = asyncio.get_running_loop()
        if loop not in _MARKING:
            _MARKING.add(loop)
            mark_calls(loop, _current_quarantine)


def _current_quarantine() -> Quarantine | None:
    owner = LIFETIME.get()
    return owner.quarantine if isinstance(owner, Incarnation) else None


def _raise(error: BaseException) -> NoReturn:
    raise error


after_fork(LOCK_KEEPER.__init__)  # type: ignore[misc]
