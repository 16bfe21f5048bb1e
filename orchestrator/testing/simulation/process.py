"""One process of a simulated cluster: a production actor on a simulated loop, clock and network."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import msgspec

from raytx.orchestrator.core.messages import ClientBatch, CommandBatch
from raytx.orchestrator.core.settings import FaultSettings, LogLevel, Transport, make_settings
from raytx.orchestrator.errors import ErrorCode, IndefiniteError
from raytx.orchestrator.rpc.transport import CALL_S_MAX, ActorPort, MakePort
from raytx.orchestrator.runtime.actor import Process
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.writer_thread import Job, Writer
from raytx.orchestrator.telemetry.watchdog import Watchdog
from raytx.orchestrator.testing.simulation.event_loop import SimulatedLoop

if TYPE_CHECKING:
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster

# Short, since a schedule lasts seconds
BREAKER_SILENT_MS = 500
RETENTION_MS_MIN = 1_000
COMMANDS = msgspec.msgpack.Decoder(CommandBatch)
REQUESTS = msgspec.msgpack.Decoder(ClientBatch)


class Crashed(BaseException):
    """The simulated process that is running has been killed.

    Not an Exception, so that no handler of the product catches it.
    """


class Call(NamedTuple):
    """A call of an actor's method; `answer` fails when the caller gives up."""

    caller: SimulatedProcess
    role: str
    method: str
    answer: asyncio.Future[bytes]


class Message(NamedTuple):
    """The request or the answer of a call.

    Attributes:
        target: a role's name (for the process that has the role on arrival), or one process.
        method: its name in traces and scenarios; "poll" and "nothing" where a batch is empty.
        body: the payload, or the error that the method raised.
    """

    source: SimulatedProcess
    target: str | SimulatedProcess
    method: str
    call: Call
    body: Any


class SimulatedProcess(Process):
    """Runs until it crashes, and may be stopped for a while; subclasses observe their actors.

    Args:
        role: "log", "shard-0", a service's name or "client".
        number: counts the processes that have had this role, from 1.
    """

    actor: Any = None

    def __init__(self, cluster: SimulatedCluster, role: str, number: int) -> None:
        self.cluster = cluster
        self.role = role
        self.name = f"{role}/{number}"
        self.alive = True
        self.frozen = self.serving = False
        # When it was last continued
        self.continued_ms = 0
        # Events that have become due while it was stopped
        self.held: list[Callable[[], None]] = []
        # It has what actors and their services need, and raises NotImplementedError for the rest
        self.loop = SimulatedLoop(self)  # type: ignore[abstract]
        self.monotonic_s = self.loop.time
        # Unanswered calls that it has made, and that it has received; ordered sets
        self.calls: dict[Call, None] = {}
        self.received: dict[Call, None] = {}
        self._ids = itertools.count()

    def __repr__(self) -> str:
        return self.name

    @property
    def now_ms(self) -> int:
        return self.cluster.now_ms

    def boot(self) -> None:
        """Start the actor, on the loop; may crash."""
        raise NotImplementedError

    def stop(self) -> None:
        """End what still runs in a process that gets no more events."""
        self.loop.cancel_all()

    def after(self, delay_ms: int, action: Callable[[], None]) -> None:
        """Run an action later, if this process is still alive then."""
        self.cluster.after(delay_ms, self, action)

    def commit_ms(self) -> int:
        return self.cluster.commit_ms(self.role)

    def settings(self) -> bytes:
        options = self.cluster.options
        return _settings(
            options.in_doubt_after_ms,
            max(options.retention_ms, RETENTION_MS_MIN),
            options.breaker_failures,
            tuple(self.cluster.service_faults.items()),
        )

    async def call(self, role: str, method: str, payload: Any) -> bytes:
        """Call the process that has a role, once."""
        call = Call(self, role, method, self.loop.create_future())
        request = Message(self, role, _request_name(call, payload), call, payload)
        self.calls[call] = None
        # Not sent from here: a crash has to reach the loop, and a task would keep it
        self.loop.call_soon(self.cluster.send, request)
        timer = self.loop.call_later(CALL_S_MAX, _fail, call)
        try:
            return await call.answer
        finally:
            timer.cancel()
            del self.calls[call]

    def fail_after(self, delay_ms: int, call: Call) -> None:
        """Let this process notice that one of its calls will get no answer."""
        self.after(delay_ms, partial(self.loop.run, _fail, call))

    def handle(self, message: Message) -> None:
        """Handle a request or an answer."""
        if message.call.caller is self:
            self.loop.run(self._answered, message)
        else:
            self.arrived(message)
            self.loop.run(self._serve, message)

    def arrived(self, request: Message) -> None:
        """Observe a request before the actor gets it."""

    def answering(self, request: Message, answer: bytes) -> str:  # noqa: ARG002 - for subclasses
        """Observe the actor's answer before it leaves, and return its name."""
        return "answer"

    def _serve(self, request: Message) -> None:
        self.received[request.call] = None
        task = self.loop.create_task(getattr(self.actor, request.call.method)(request.body))
        task.add_done_callback(partial(self._served, request))

    def _served(self, request: Message, task: asyncio.Task[bytes]) -> None:
        if task.cancelled():
            return
        call, error = request.call, task.exception()
        if isinstance(error, IndefiniteError):
            self.cluster.send(Message(self, call.caller, "answer", call, error))
        else:
            name = self.answering(request, task.result())
            self.cluster.send(Message(self, call.caller, name, call, task.result()))
        self.received.pop(call, None)

    def _answered(self, message: Message) -> None:
        answer = message.call.answer
        if not answer.done():
            failed = isinstance(message.body, IndefiniteError)
            (answer.set_exception if failed else answer.set_result)(message.body)

    def wall_ms(self) -> int:
        return self.cluster.wall_ms

    def new_id(self) -> str:
        """Return the process's name first, so that traces name an incarnation by it."""
        number = next(self._ids)
        return f"{self.name}#{number}" if number else self.name

    def load_app(self, _path: str) -> App:
        return self.cluster.app

    def is_shared(self, _data: str) -> bool:
        return False

    def port_maker(
        self, _deployment: str, _transport: Transport, _refused: Counter[str]
    ) -> MakePort:
        return Ports(self)

    def configure_logging(self, role: str, data: str, level: LogLevel) -> None:
        """Leave the logging of this process as it is."""

    def make_writer(self, name: str, failed: Callable[[BaseException], None]) -> Writer:
        return _SimulatedWriter(name, failed, self)

    def make_watchdog(self, _stuck_after_ms: int) -> Watchdog:
        return _NO_WATCHDOG

    def start_serving(self) -> None:
        self.serving = True

    def wrote(self) -> None:
        """Observe the store after a job of its writer."""

    def end(self, error: BaseException) -> NoReturn:
        raise error


class Ports(NamedTuple):
    """The simulated `MakePort`."""

    process: SimulatedProcess

    def __call__(self, actor: str, method: str) -> ActorPort:
        return _Port(partial(self.process.call, actor.removeprefix("service-"), method))

    def close(self) -> None:
        """Do nothing: these ports keep no connection."""


class _Port(NamedTuple):
    send: Callable[[Any], Coroutine[Any, Any, bytes]]

    def call(self, payload: Any) -> Coroutine[Any, Any, bytes]:
        return self.send(payload)


class _SimulatedWriter(Writer):
    """Has no thread: a job takes as long as a commit, and its result comes at once then."""

    def __init__(
        self, name: str, failed: Callable[[BaseException], None], process: SimulatedProcess
    ) -> None:
        self._process = process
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

    def _timed(self, job: Job) -> Any:
        value = job.work()
        self._process.wrote()
        return value

    def _start_thread(self, name: str) -> Callable[[Job | None], None]:
        del name
        return self._run_later

    def _run_later(self, job: Job | None) -> None:
        if job is None:
            return
        process = self._process
        if process.serving:
            delay_s = process.commit_ms() / 1_000
            process.loop.call_later(delay_s, self._run_on_loop, job)
        else:
            process.loop.call_soon(self._run_on_loop, job)


class _NoWatchdog(Watchdog):
    """Nothing is stuck where only simulated time passes."""

    def __init__(self) -> None: ...

    def watch(
        self, what: str, progress: Callable[[], object], thread: Callable[[], int]
    ) -> None: ...

    def start(self) -> None: ...


_NO_WATCHDOG = _NoWatchdog()


def _request_name(call: Call, payload: Any) -> str:
    if call.method != "exchange":
        return call.method
    if call.caller.role == "client":
        return "poll" if REQUESTS.decode(payload).empty else "exchange"
    return "commands" if COMMANDS.decode(payload).commands else "poll"


def _fail(call: Call) -> None:
    if not call.answer.done():
        error = IndefiniteError(ErrorCode.UNREACHABLE, f"{call.role} did not answer")
        call.answer.set_exception(error)


@lru_cache(maxsize=256)
def _settings(
    in_doubt_after_ms: int,
    retention_ms: int,
    breaker_failures: int,
    faults: tuple[tuple[str, FaultSettings], ...],
) -> bytes:
    return make_settings(
        in_doubt_after_ms=in_doubt_after_ms,
        retention_ms=retention_ms,
        breaker_failures=breaker_failures,
        breaker_silent_ms=BREAKER_SILENT_MS,
        quarantine_after=1_000,
        log_level=LogLevel.OFF,
        metrics_ms=0,
        faults=dict(faults),
    ).pack()
