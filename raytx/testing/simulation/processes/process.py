"""A production actor in a simulated process, with the calls and the writer that it gets."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from functools import lru_cache, partial
from typing import Any, NamedTuple, NoReturn

import msgspec

from raytx.application.app import App
from raytx.definitions.settings import FaultSettings, LogLevel, Transport, make_settings
from raytx.errors import IndefiniteError, unreachable_error
from raytx.rpc.transport import CALL_S_MAX, ActorConnections, ActorPort
from raytx.runtime.actor import Process
from raytx.storage.writer_thread import Job, Writer
from raytx.telemetry.watchdog import Watchdog
from raytx.testing.simulation.decoders import COMMANDS, REQUESTS
from raytx.testing.simulation.layers import Layered
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.event_loop import SimulatedLoop
from raytx.testing.simulation.workload import released, with_few_attempts
from raytx.testing.simulation.world import World
from raytx.wire.runs import of_start

# The breaker's timeout is short, because a schedule lasts only seconds.
BREAKER_SILENT_MS = 500
RETENTION_MS_MIN = 1_000
_CALL_MS_MAX = round(CALL_S_MAX * 1_000)


class SimulatedCall(msgspec.Struct, eq=False):
    """A call of an actor's method. The future `answer` fails when the caller gives up."""

    caller: SimulatedProcess
    role: str
    method: str
    answer: asyncio.Future[bytes]


class NetworkMessage(msgspec.Struct):
    """The request or the answer of a call.

    Attributes:
        target: either a specific process, or a role's name. A message for a role goes to the
            process that has the role when the message arrives.
        method: the message's name in traces and scenarios. An empty bundle is called "poll" or
            "nothing".
        body: the payload, or the error that the method raised.
        receive: takes the body if the message uses a shortcut, which loses nothing.
    """

    source: SimulatedProcess
    target: str | SimulatedProcess
    method: str
    call: SimulatedCall
    body: Any
    receive: Callable[[NetworkMessage], None] | None = None

    @property
    def target_role(self) -> str:
        return self.target if isinstance(self.target, str) else self.target.role


class SimulatedProcess(Layered, Process):
    """A simulated process, which can crash or be paused. Each subclass observes its own actor.

    `role` is "log", "shard-0", a service's name or "client". `number` counts the processes that
    have had this role, from 1.
    """

    actor: Any = None
    is_own = False

    def __init__(self, cluster: World, role: str, number: int) -> None:
        self.cluster = cluster
        self.role = role
        self.name = f"{role}/{number}"
        self.run = cluster.run
        self.bad_release = cluster.bad_release
        self.app = cluster.app
        self.alive = True
        self.frozen = False
        self.serving = False
        self.is_superseded = False
        # The time at which the process was last resumed.
        self.continued_ms = 0
        # Events that became due while the process was stopped.
        self.held: list[Callable[[], None]] = []
        # The loop implements only what actors and services need, and raises NotImplementedError
        # otherwise.
        self.loop = SimulatedLoop(self)  # type: ignore[abstract]
        self.monotonic_s = self.loop.time
        # The unanswered calls that the process has made and has received. The dicts serve as
        # ordered sets.
        self.calls: dict[SimulatedCall, None] = {}
        self.received: dict[SimulatedCall, None] = {}
        self._ids = itertools.count()

    def __repr__(self) -> str:
        return self.name

    @property
    def now_ms(self) -> int:
        return self.cluster.now_ms

    @property
    def is_standby(self) -> bool:
        return getattr(self.actor, "_state", "") == "standby"

    @property
    def refusal_code(self) -> str | None:
        """The code with which the actor refuses to serve, "" if it gives none, or else None."""
        if getattr(self.actor, "_state", "") != "refused":
            return None
        return str(self.actor._refusal.code)  # noqa: SLF001

    def boot(self) -> None:
        """Start the actor on the loop. The process may crash during startup."""
        raise NotImplementedError

    def stop(self) -> None:
        self.loop.cancel_all()

    def after(self, delay_ms: int, action: Callable[[], None]) -> None:
        """Schedule an action, which runs only if this process is still alive by then."""
        self.cluster.after(delay_ms, self, action)

    def commit_ms(self) -> int:
        cluster = self.cluster
        slow_ms = self.cluster.options.slow_disk_ms
        is_slow = cluster.faulty and slow_ms and self.role in cluster.stores.names
        return cluster.rng.between("slow", 1, slow_ms) if is_slow else 1

    def settings(self) -> bytes:
        options = self.cluster.options
        return _settings(
            tuple(self.cluster.service_faults.items()),
            shards=self.cluster.shards,
            in_doubt_after_ms=options.in_doubt_after_ms,
            retention_ms=max(options.retention_ms, RETENTION_MS_MIN),
            breaker_failures=options.breaker_failures,
            open_transactions_max=options.open_max,
            apply_wait_ms=options.apply_wait_ms,
        )

    async def call(self, role: str, method: str, payload: Any) -> bytes:
        """Call the current process of a role, without retrying."""
        call = SimulatedCall(self, role, method, self.loop.create_future())
        request = NetworkMessage(self, role, _request_name(call, payload), call, payload)
        self.calls[call] = None
        # Send from a loop callback, because a task would swallow a simulated crash that must reach
        # the loop.
        self.loop.call_soon(self.cluster.send, request)
        self.fail_after(_CALL_MS_MAX, call)
        try:
            return await call.answer
        finally:
            del self.calls[call]

    def fail_after(self, delay_ms: int, call: SimulatedCall) -> None:
        self.cluster.after(delay_ms, self, partial(self._give_up, call))

    def _give_up(self, call: SimulatedCall) -> None:
        if not call.answer.done():
            error = unreachable_error(f"{call.role} did not answer")
            self.loop.run(call.answer.set_exception, error)

    def handle(self, message: NetworkMessage) -> None:
        if message.receive is not None:
            self.loop.run(message.receive, message)
        # A request goes to a role, which may be the caller's own.
        elif message.call.caller is self and message.target != message.call.role:
            self.loop.run(self._answered, message)
        else:
            self.arrived(message)
            self.loop.run(self._serve, message)

    def dying(self, when: str) -> None:
        """Observe this process's crash at a crash point. "" means a crash between two events."""

    def died(self) -> None:
        """Release what the operating system would release."""

    def arrived(self, request: NetworkMessage) -> None:
        """Observe a request before the actor gets it."""

    def answering(self, request: NetworkMessage, answer: bytes) -> str:  # noqa: ARG002 - for subclasses
        """Observe the actor's answer before it is sent, and return the answer's name for traces."""
        return "answer"

    def _serve(self, request: NetworkMessage) -> None:
        self.received[request.call] = None
        task = self.loop.create_task(getattr(self.actor, request.call.method)(request.body))
        task.add_done_callback(partial(self._served, request))

    def _served(self, request: NetworkMessage, task: asyncio.Task[bytes]) -> None:
        if task.cancelled():
            return
        call = request.call
        error = task.exception()
        if isinstance(error, IndefiniteError):
            self.cluster.send(NetworkMessage(self, call.caller, "answer", call, error))
        else:
            name = self.answering(request, task.result())
            self.cluster.send(NetworkMessage(self, call.caller, name, call, task.result()))
        self.received.pop(call, None)

    def _answered(self, message: NetworkMessage) -> None:
        answer = message.call.answer
        if not answer.done():
            failed = isinstance(message.body, IndefiniteError)
            if failed:
                answer.set_exception(message.body)
            else:
                answer.set_result(message.body)

    def wall_ms(self) -> int:
        return self.cluster.wall_ms

    def new_id(self) -> str:
        """Return a new id. The first id is the process's name, as it appears in traces."""
        number = next(self._ids)
        return f"{self.name}#{number}" if number else self.name

    def load_app(self, _path: str) -> App:
        app = with_few_attempts(self.app, self.cluster.options.attempts_max)
        return self.cluster.horizon.deployed(released(app, self.bad_release))

    def is_shared(self, _data: str) -> bool:
        return False

    def current_run(self, _data: str, run: str) -> str:
        return self.cluster.run if of_start(self.cluster.run) == of_start(run) else ""

    def port_maker(
        self, _deployment: str, _transport: Transport, _refused: Counter[str]
    ) -> ActorConnections:
        return Ports(self)

    def folder_for_faults(self, _data: str, _run: str) -> None:
        """Keep no timed faults, because the simulator has a faulty network of its own."""

    def configure_logging(self, role: str, data: str, level: LogLevel) -> None:
        """Leave the logging of this process as it is."""

    def make_writer(self, name: str, failed: Callable[[BaseException], None]) -> Writer:
        return SimulatedWriter(name, failed, self)

    def make_watchdog(self, _stuck_after_ms: int) -> Watchdog:
        return _NO_WATCHDOG

    def start_standby(self) -> None:
        """Collect no garbage."""

    def start_serving(self) -> None:
        self.serving = True

    def wrote(self) -> None:
        """Observe the store after a job of its writer."""

    def end(self, error: BaseException) -> NoReturn:
        raise error


class SimulatedWriter(Writer):
    """A job takes the time of a commit, or runs inline, before any other event of its process.

    Production chooses by the duration of earlier jobs, so a short job can go either way at any
    time. Here the choice is random.
    """

    def __init__(
        self, name: str, failed: Callable[[BaseException], None], process: SimulatedProcess
    ) -> None:
        self._world = process.cluster
        self._process = process
        self._queued: deque[Callable[[], Any]] = deque()
        super().__init__(name, failed)

    def run(self, work: Callable[[], Any], done: Callable[[Any], None], **hints: bool) -> None:
        super().run(work, done, **hints)
        self._queued.append(work)

    def _will_be_quick(self, job: Job) -> bool:
        options = self._world.options
        if not options.inline or (job.syncs and options.slow_disk_ms):
            return False
        return self._world.rng.between("inline", 1, 100) <= 100 * options.inline

    def _timed(self, job: Job) -> Any:
        if not self._queued or self._queued.popleft() is not job.work:
            text = f"{self._process} runs a write out of order, or before its caller is ready"
            self._loop.call_soon(self._world.violation, Guarantee.INTACT, text)
        value = job.work()
        self._process.wrote()
        return value

    def _start_thread(self, name: str) -> Callable[[Job | None], None]:
        del name
        return self._run_later

    def _run_later(self, job: Job | None) -> None:
        if job is None:
            return
        if self._process.serving:
            self._loop.call_later(self._process.commit_ms() / 1_000, self._run_on_loop, job)
        else:
            self._loop.call_soon(self._run_on_loop, job)


class Ports(NamedTuple):
    """The simulated `ActorConnections`."""

    process: SimulatedProcess

    def __call__(self, actor: str, method: str) -> ActorPort:
        return _Port(partial(self.process.call, actor.removeprefix("service-"), method))

    def renewed(self) -> Ports:
        return self

    def progress(self) -> None:
        """Report nothing: a message arrives whole."""

    def close(self) -> None:
        """Do nothing: these ports keep no connection."""


class _Port(NamedTuple):
    call: Callable[[Any], Coroutine[Any, Any, bytes]]


class _NoWatchdog(Watchdog):
    """A watchdog that does nothing, since no process can get stuck in simulated time."""

    def __init__(self) -> None: ...

    def watch(
        self, what: str, progress: Callable[[], object], thread: Callable[[], int]
    ) -> None: ...

    def start(self) -> None: ...


_NO_WATCHDOG = _NoWatchdog()


def _request_name(call: SimulatedCall, payload: Any) -> str:
    if call.method != "exchange":
        return call.method
    if call.caller.role != "client" and call.role.startswith("shard-"):
        return "relayed"
    if call.caller.role == "client":
        return "poll" if REQUESTS.decode(payload).empty else "exchange"
    return "commands" if COMMANDS.decode(payload).commands else "poll"


@lru_cache(maxsize=1_024)
def _settings(faults: tuple[tuple[str, FaultSettings], ...], **values: int) -> bytes:
    return make_settings(
        breaker_silent_ms=BREAKER_SILENT_MS,
        quarantine_after=1_000,
        log_level=LogLevel.OFF,
        metrics_ms=0,
        faults=dict(faults),
        **values,
    ).pack()
