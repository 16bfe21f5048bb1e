"""Production actors in simulated processes, and the faulty network between them."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import traceback
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from copy import deepcopy
from functools import lru_cache, partial
from typing import Any, NamedTuple, NoReturn

import msgspec

from raytx.actors.runtime.under_test.blocked_connections import blocked_in_thread
from raytx.orchestrator.app_code.time_limit import TookTooLongError
from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.settings import (
    FaultSettings,
    LogLevel,
    Transport,
    make_settings,
)
from raytx.orchestrator.errors import IndefiniteError, InvariantViolation, unreachable_error
from raytx.orchestrator.rpc.transport import CALL_S_MAX, ActorPort, MakePort
from raytx.orchestrator.runtime.actor import Process
from raytx.orchestrator.storage.tables import SupersededError
from raytx.orchestrator.storage.writer_thread import Writer
from raytx.orchestrator.telemetry.watchdog import Watchdog
from raytx.orchestrator.transaction_log.store import StaleMemoryError
from raytx.orchestrator.wire.log_messages import AppendResult
from raytx.orchestrator.wire.messages import Kind, Reply
from raytx.orchestrator.wire.records import Record
from raytx.orchestrator.wire.runs import of_start
from raytx.testing.simulation.checks.calm_phase import COMMANDS, REQUESTS
from raytx.testing.simulation.checks.footprints import Footprint
from raytx.testing.simulation.checks.guarantees import Guarantee
from raytx.testing.simulation.clusters.seeded_random import SeededRandom
from raytx.testing.simulation.clusters.world import WALL_MS, Crashed, ViolationError, World
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.processes.event_loop import EndlessLoopError, SimulatedLoop
from raytx.testing.simulation.processes.writer import SimulatedWriter
from raytx.testing.simulation.stores.storage import InitialState
from raytx.testing.simulation.workload import released, with_few_attempts

# The longest time that a caller may take to notice that its call has failed.
BROKEN_MS = 400
RESTART_MS = (60, 900)
# The breaker's timeout is short, because a schedule lasts only seconds.
BREAKER_SILENT_MS = 500
RETENTION_MS_MIN = 1_000
# A millisecond has this many events only if they schedule each other without end.
EVENTS_PER_MS_MAX = 200_000
_TRANSPORT_FAULTS = ("late", "twice", "never", "lost")
PROVIDER_FAULTS = (*_TRANSPORT_FAULTS, "overlap", "limited", "paused")
# Who loses unsynced writes; see `Options.losses`.
LOSS_SCOPES = ("service", "service", "machine", "server")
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
        method: the message's name in traces and scenarios. An empty batch is called "poll" or
            "nothing".
        body: the payload, or the error that the method raised.
    """

    source: SimulatedProcess
    target: str | SimulatedProcess
    method: str
    call: SimulatedCall
    body: Any

    @property
    def target_role(self) -> str:
        return self.target if isinstance(self.target, str) else self.target.role


class Network(World):
    """The processes of a cluster, the messages between them, and the queue of all events."""

    # Maps each step that a test wants refused to the code of the refusal.
    refusals: Mapping[str, str] = {}
    # If set, it gets each reply of a service, and returns how many ms the reply is held back.
    reply_delay_ms: Callable[[Reply], int] | None = None
    _running: SimulatedProcess | None = None
    # The point at which the running process is crashing.
    _crashed_when = ""
    _order = 0

    def __init__(self, initial: InitialState, options: Options, rng: SeededRandom) -> None:
        super().__init__(initial.app, options, rng, initial.decisions)
        self.initial = initial
        self.shards = options.shards
        self.outside.books.update(deepcopy(initial.books))
        self.service_faults = self._choose_service_faults()
        # The current process of each role, and any predecessor that is still alive.
        self.roles: dict[str, SimulatedProcess] = {}
        self.zombies: dict[str, SimulatedProcess] = {}
        # The last processes of each run that a reload has replaced, by role.
        self.replaced_runs: dict[str, dict[str, SimulatedProcess]] = {}
        # The run whose record has `is_switching`, or "".
        self.switching_run = ""
        # All processes that are alive, by name.
        self.processes: dict[str, SimulatedProcess] = {}
        self.cuts: set[tuple[str, str]] = set()
        # These callbacks receive the records and results of every append that the log has answered.
        self.on_stored: list[Callable[[list[tuple[Record, AppendResult]]], None]] = []
        # The steps in `refusals` that have been refused so far.
        self.refused: set[str] = set()
        # The transactions to which `refusals` do not apply, because they are redrives.
        self.exempt_from_refusals: set[str] = set()
        self.doubled: list[NetworkMessage] = []
        # Each watermark that the log has told a shard, with its first and shortest exempt list.
        self.retentions: dict[int, list[str]] = {}
        # These callbacks run when the cluster is at rest, and may report a violation.
        self.final_checks: list[Callable[[], None]] = []
        # The keys that each transaction has used, by service and number of migrations.
        self.footprints: dict[tuple[str, int], dict[str, Footprint]] = {}
        self.stores = initial.stores(self)
        self.database_model = model = initial.database_model
        self.databases = {name: model.server(self, name) for name in self.app.databases if model}
        # Each event has a time, a sequence number, a process, and an action or a message.
        self._events: list[tuple[int, int, SimulatedProcess | None, Any]] = []
        self._numbers: dict[str, int] = {}
        self._all_processes: list[SimulatedProcess] = []
        self._may_overtake = options.delay_ms > 1 or options.late > 0

    @abstractmethod
    def _make_process(self, role: str, number: int) -> SimulatedProcess: ...

    def is_serving(self, role: str) -> bool:
        return role in self.roles and self.roles[role].serving

    @property
    def wall_ms(self) -> int:
        """The time of the wall clock, in Unix ms."""
        return WALL_MS + self.initial.ended_ms + self.now_ms + self.jumped_ms

    def start(self, role: str) -> None:
        """Start a process in a role. A process that still runs in that role becomes a zombie."""
        process = self._add_process(role)
        previous = self.roles.get(role)
        if previous is not None and previous.alive:
            self.zombies[role] = previous
            previous.is_superseded = True
        self.roles[role] = process
        self.run_as(process, process.loop.run, process.boot)

    def start_standby(self, role: str, run: str, app: App, bad_release: str) -> SimulatedProcess:
        """Start a process of a reload's run, which gets its role in `replace_run`."""
        process = self._add_process(role)
        process.run = run
        process.app = app
        process.bad_release = bad_release
        self.run_as(process, process.loop.run, process.boot)
        return process

    def replace_run(self, run: str, standbys: Mapping[str, SimulatedProcess]) -> None:
        """Give roles to a reload's processes. The old ones still reach each other and the log."""
        old = {role: self.roles.pop(role) for role in standbys if role in self.roles}
        self.replaced_runs[self.run] = old
        self.run = run
        for process in old.values():
            process.is_superseded = True
        for role, process in standbys.items():
            self.zombies.pop(role, None)
            if process.alive:
                self.roles[role] = process
            else:
                self.start(role)

    def succeed(self, lost: Network, wall_ms: int) -> None:
        """Continue the trace, the time and the process names of a cluster that was destroyed."""
        self.run = "restored"
        self.trace = lost.trace
        self.now_ms = lost.now_ms
        self.horizon = lost.horizon
        self.migrations = lost.migrations
        self._numbers = lost._numbers
        self.reached = lost.reached
        self.is_restored = True
        self.jumped_ms += wall_ms - self.wall_ms

    def _add_process(self, role: str) -> SimulatedProcess:
        number = self._numbers[role] = self._numbers.get(role, 0) + 1
        process = self._make_process(role, number)
        self.processes[process.name] = process
        self._all_processes.append(process)
        self.note("start", process.name)
        return process

    def crash(self, process: SimulatedProcess, why: str = "killed") -> None:
        """Kill a process; its successor starts after a while."""
        if not process.alive:
            return
        self.note(why, process.name)
        self.calm = None
        when = self._crashed_when
        self._crashed_when = ""
        if why == "superseded":
            self.coverage.superseded(process.role)
        else:
            process.dying(when)
        process.alive = False
        process.died()
        self.processes.pop(process.name, None)
        for call in process.received:
            call.caller.fail_after(1, call)
        if self.zombies.get(process.role) is process:
            del self.zombies[process.role]
        if process.role in self.stores.names and not process.is_standby:
            self.stores.died(process.role)
        if self.roles.get(process.role) is process:
            del self.roles[process.role]
            delay_ms = self.rng.between("restart", *RESTART_MS) if self.faulty else RESTART_MS[0]
            self.after(delay_ms, None, lambda: self.start_missing(process.role))

    def run_as(
        self, process: SimulatedProcess | None, action: Callable[..., None], *arguments: Any
    ) -> None:
        """Run an action as one process, and crash the process if the action raises `Crashed`."""
        before = self._running
        self._running = process
        try:
            action(*arguments)
        except Crashed:
            if process is not None:
                self.crash(process, "crashed")
        except SupersededError:
            assert process is not None
            self.crash(process, "superseded")
        except StaleMemoryError:
            assert process is not None
            self.crash(process, "could not read its store")
        except OSError as error:
            assert process is not None
            self.crash(process, f"died of {error.strerror or error}")
        except ViolationError:
            raise
        except EndlessLoopError as error:
            self._fail_endless_loop(process, error)
        except InvariantViolation as error:
            self.violation(Guarantee.LEGAL, f"{process}: {error}")
        # The product must not raise here, so every exception is a bug.
        except (Exception, TookTooLongError) as error:  # noqa: BLE001
            where = "".join(traceback.format_exception(error)[-3:])
            self.violation(
                Guarantee.NO_BUG, f"{process} raised {type(error).__name__}: {error}\n{where}"
            )
        finally:
            self._running = before

    def freeze(self, process: SimulatedProcess, for_ms: int | None = None) -> None:
        """Stop a process as SIGSTOP does, for a time or until `thaw`. Its events are held back."""
        if process.alive:
            self.note("stopped", process.name)
            process.frozen = True
        if for_ms is not None:
            self.after(for_ms, None, partial(self.thaw, process))

    def thaw(self, process: SimulatedProcess) -> None:
        """Resume a stopped process, and run its held-back events in random order."""
        if not process.frozen:
            return
        self.note("continued", process.name)
        process.frozen = False
        process.continued_ms = self.now_ms
        held = process.held
        process.held = []
        if self.faulty:
            held = self.rng.shuffled("thaw", held)
        for action in held:
            self.after(0, process, action)

    def _choose_service_faults(self) -> Mapping[str, FaultSettings]:
        if not self.options.decline and not self.options.transient:
            return {}
        faults = FaultSettings(
            seed=self.rng.between("service", 1, 1 << 30),
            decline=self.options.decline,
            transient=self.options.transient,
        )
        return {service.name: faults for service in self.app.services}

    def start_missing(self, role: str) -> None:
        """Start a process for a role that has none, unless the role is no longer wanted."""
        wanted = not role.startswith("shard-") or int(role[6:]) < self.shards
        if role not in self.roles and wanted:
            self.start(role)

    def after(
        self, delay_ms: int, process: SimulatedProcess | None, action: Callable[[], None]
    ) -> None:
        """Schedule an action. An action for a process is dropped if the process dies first."""
        self._order += 1
        heapq.heappush(self._events, (self.now_ms + delay_ms, self._order, process, action))

    def run_until(self, end_ms: int) -> None:
        with blocked_in_thread():
            self._run_events(end_ms)

    def _run_events(self, end_ms: int) -> None:
        events = self._events
        count = 0
        while events and events[0][0] <= end_ms:
            at_ms, order, process, action = heapq.heappop(events)
            count = count + 1 if at_ms == self.now_ms else 0
            if count > EVENTS_PER_MS_MAX:
                self._fail_endless_loop(process, action)
            self.now_ms = at_ms
            if process is None:
                if type(action) is NetworkMessage:
                    self._arrive(action, order)
                else:
                    action()
            elif process.frozen:
                process.held.append(action)
            elif process.alive:
                self.run_as(process, action)
        # A reload runs events from within its own event, and may have gone beyond the end.
        self.now_ms = max(self.now_ms, end_ms)

    def _fail_endless_loop(self, process: SimulatedProcess | None, last: object) -> NoReturn:
        who = process or "the cluster"
        self.violation(Guarantee.LIVE, f"{who} is in a loop in which no time passes, at {last}")

    def send(self, message: NetworkMessage) -> None:
        self.point("before sending", message.method)
        # Unlike a service, a shard asks for the owner regularly.
        is_regular = message.method == "owner" and message.source.role.startswith("shard-")
        if self.calm is not None and not is_regular:
            self.calm.sent(message.method, message.body)
        self._transmit(message)

    def _transmit(self, message: NetworkMessage) -> None:
        """Deliver a message, unless random faults lose, duplicate or delay it."""
        if not self.faulty:
            self._deliver_after(1, message)
            return
        options = self.options
        rng = self.rng
        target = message.target_role
        if self.cuts and (message.source.role, target) in self.cuts:
            self.note("cut", f"{message.method} to {target}")
            if (target, message.source.role) not in self.cuts:
                self.coverage.fire("one_way_cut")
            self._break(message)
            return
        if options.lose and rng.hits("lose", options.lose):
            self.note("lost", f"{message.method} to {target}")
            self.coverage.lost(message.method)
            self._break(message)
            return
        delay_ms = self._delay_ms()
        self._deliver_after(delay_ms, message)
        if delay_ms == options.late_ms and rng.between("gives up", 0, 1):
            self._break(message)
        if options.double and rng.hits("double", options.double):
            self.note("doubled", f"{message.method} to {target}")
            self.doubled.append(message)
            self._deliver_after(self._delay_ms(), message)

    def _break(self, message: NetworkMessage) -> None:
        """Fail a message's call. The caller cannot know whether the call ran or may still run."""
        delay_ms = self.rng.between("broken", 1, BROKEN_MS) if self.faulty else BROKEN_MS
        message.call.caller.fail_after(delay_ms, message.call)

    def _delay_ms(self) -> int:
        options = self.options
        rng = self.rng
        if options.late and rng.hits("late", options.late):
            return options.late_ms
        return 1 if options.delay_ms <= 1 else rng.between("delay", 1, options.delay_ms)

    def _deliver_after(self, delay_ms: int, message: NetworkMessage) -> None:
        self._order += 1
        heapq.heappush(self._events, (self.now_ms + delay_ms, self._order, None, message))

    def _arrive(self, message: NetworkMessage, order: int, *, late: bool = False) -> None:
        target = message.target
        process = self._process_of(target, message.source) if isinstance(target, str) else target
        if process is None or not process.alive:
            self._break(message)
            return
        if isinstance(target, str):
            process.received.setdefault(message.call)
        if self._may_overtake:
            self.coverage.arrived(message.source.name, process.name, order, late=late)
        if process.frozen:
            process.held.append(lambda: self._receive(process, message))
        else:
            self.run_as(process, self._receive, process, message)

    def _receive(self, process: SimulatedProcess, message: NetworkMessage) -> None:
        self.note(message.method, process.name)
        self.point("on receiving", message.method)
        process.handle(message)
        self.point("after handling", message.method)

    def _process_of(self, role: str, caller: SimulatedProcess) -> SimulatedProcess | None:
        if caller.run in self.replaced_runs and "log" not in (role, caller.role):
            return self.replaced_runs[caller.run].get(role)
        zombie = self.zombies.get(role)
        if zombie is not None and self.rng.hits("to zombie", 0.4):
            return zombie
        return self.roles.get(role)

    def point(self, when: str, what: str) -> None:
        process = self._running
        if not self.watched or process is None or process.role == "client":
            return
        if self._crashes_at(process.role, when, what):
            self.note("crashes", f"{process.name} {when} ({what})")
            self._crashed_when = when
            raise Crashed

    def _crashes_at(self, role: str, when: str, what: str) -> bool:  # noqa: ARG002 - for scripts
        return self.faulty and self.rng.hits("crash", self.options.crash)

    def provider_fault(self, service: str, call_ms_max: int) -> tuple[str, int]:  # noqa: ARG002 - for scripts
        """Return the fault of a provider request ("" for none), and its delay or pause."""
        if not self.faulty:
            return "", 0
        if self.rng.hits("limited", self.options.rate_limited):
            fault = self.rng.pick("rejection", ("limited", "paused"))
            return fault, self.rng.pick("pause", (100, 1_000, 12_000))
        if not self.rng.hits("hang", self.options.hang):
            return "overlap" if self.rng.hits("overlap", self.options.hang) else "", 0
        return self.rng.pick("provider", _TRANSPORT_FAULTS), self.rng.between("ask", 1, call_ms_max)

    def check_applied(self, transaction: str) -> None:
        """Check that a transaction reported as applied is present in every ledger."""
        decided = self.decisions[transaction]
        states: dict[str, str] = {}
        for name in self.app.by_service:
            last = {row.step: row.state for row in self.stores.history_of(name, transaction)}
            # Ignore tombstones, because another execution of a flow may have left one under the
            # same step name at another service.
            states |= {step: state for step, state in last.items() if state != "ROLLED_BACK"}
        # A crash may have lost these commits since. The service must redo them before it serves.
        applied = self.applied.get(transaction, {})
        states |= {step: "COMMITTED" for (_, step), kind in applied.items() if kind is Kind.COMMIT}
        wrong = {step: state for step, state in states.items() if state in ("PREPARED", "ASKED")}
        # Only a journal still has the rows that were purged.
        if self.stores.log_journal is not None:
            # Only a saga has an outline. Its `commits` include the after-commit steps.
            prepares = [step.partition("@")[0] for step in decided.outline.split()]
            steps = prepares or decided.commits or ()
            # SQL steps have no ledger. Their acknowledgements are checked when they are sent.
            locking = decided.flow.locking if decided.flow else ()
            states |= {step.name: "COMMITTED" for step in locking if step.service in self.databases}
            for server in self.databases.values() if decided.flow else ():
                states |= dict.fromkeys(server.finished_steps(transaction), "COMMITTED")
            wrong |= {
                step: states.get(step, "") for step in steps if states.get(step) != "COMMITTED"
            }
        if wrong:
            self.violation(
                Guarantee.KEPT, f"{transaction} is reported as applied, but ledgers have {wrong}"
            )

    def lose_writes(self, service: str) -> None:
        """Lose the unsynced writes of one service, of the machine, or of a database server."""
        scope = self.rng.pick("lost by", LOSS_SCOPES)
        self.note("loses writes", service if scope == "service" else f"the {scope}")
        if scope == "server":
            self.stores.crash_server()
            return
        before = self.power_fails
        self.power_fails = True
        for process in list(self.processes.values()):
            if process.role == service or (scope == "machine" and process.role != "client"):
                self.crash(process, "lost power")
        self.power_fails = before

    def has_excused_refusal(self) -> bool:
        """Whether services have refused to serve, but only as zombies or over a migration."""
        refused = [
            process
            for process in self._all_processes
            if getattr(process.actor, "_state", "") == "refused"
        ]
        return bool(refused) and all(
            process.is_superseded or "migrat" in process.actor._detail  # noqa: SLF001
            for process in refused
        )

    def is_zombie(self, name: str) -> bool:
        process = self.processes.get(name)
        return process is not None and self.roles.get(process.role) is not process


class SimulatedProcess(Process):
    """A simulated process, which can crash or be paused. Each subclass observes its own actor.

    `role` is "log", "shard-0", a service's name or "client". `number` counts the processes that
    have had this role, from 1.
    """

    actor: Any = None

    def __init__(self, cluster: Network, role: str, number: int) -> None:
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
        # A request goes to a role, which may be the caller's own.
        if message.call.caller is self and message.target != message.call.role:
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
            (answer.set_exception if failed else answer.set_result)(message.body)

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
    ) -> MakePort:
        return Ports(self)

    def configure_logging(self, role: str, data: str, level: LogLevel) -> None:
        """Leave the logging of this process as it is."""

    def make_writer(self, name: str, failed: Callable[[BaseException], None]) -> Writer:
        return SimulatedWriter(name, failed, self.cluster, self)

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


class Ports(NamedTuple):
    """The simulated `MakePort`."""

    process: SimulatedProcess

    def __call__(self, actor: str, method: str) -> ActorPort:
        return _Port(partial(self.process.call, actor.removeprefix("service-"), method))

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
