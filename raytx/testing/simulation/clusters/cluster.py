"""A whole simulated deployment: the log, the shards, the services and a client."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from raytx.application.participant import LedgerReader
from raytx.errors import ErrorCode
from raytx.rpc.transport import service_of_worker, worker_actors
from raytx.storage.memory.log_tables import LogContents
from raytx.testing.disk.device import Crashed
from raytx.testing.simulation.clusters.network import Network
from raytx.testing.simulation.clusters.scheduler import Scheduler
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.client import SimulatedClient
from raytx.testing.simulation.processes.log import SimulatedLog
from raytx.testing.simulation.processes.narrated_service import NarratedService
from raytx.testing.simulation.processes.process import NetworkMessage, SimulatedProcess
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.stores.storage import InitialState
from raytx.testing.simulation.world import World

BOOT_MS = 20
RESTART_MS = (60, 900)
# Who loses unsynced writes; see `Options.losses`.
LOSS_SCOPES = ("service", "service", "machine", "server")
# A start or signal can get these refusals because of what its target has done.
REFUSALS_OF_TARGETS = (
    ErrorCode.TOO_LATE,
    ErrorCode.UNKNOWN,
    ErrorCode.EVENT_CONFLICT,
    ErrorCode.KEY_ABORTED,
)


class SimulatedCluster(World):
    """Starts, crashes and pauses processes. A `Scheduler` runs them, and a `Network` joins them.

    A subclass chooses its own faults, by overriding `_crashes_at`, `_transmit` or `_receive`.
    """

    roles: dict[str, SimulatedProcess]
    processes: dict[str, SimulatedProcess]
    all_processes: list[SimulatedProcess]
    # The number of scheduled caller actions that have not happened yet.
    planned = 0
    # The simulated time spent doing nothing but waiting for a scheduled caller action.
    idle_ms = 0
    # Random callers reuse inputs and cancel flows, and keys expire, so a correct app can get these
    # refusals.
    refusals_to_resolve: tuple[str, ...] = (
        *REFUSALS_OF_TARGETS,
        ErrorCode.KEY_CONFLICT,
        ErrorCode.KEY_SPENT,
    )
    # The point at which the running process is crashing.
    crashed_when = ""

    def __init__(self, initial: InitialState, options: Options, rng: SeededRandom) -> None:
        self._scheduler = Scheduler(self, self.crash)
        super().__init__(initial, options, rng)
        self._network = Network(self, self._scheduler, self._process_of, self._receive)
        # The predecessor in each role, if it is still alive.
        self.zombies: dict[str, SimulatedProcess] = {}
        # The number of processes that have been started, by role.
        self.starts: dict[str, int] = {}

    @property
    def client(self) -> Any:
        """The process that submits, a `SimulatedClient`; None while there is none."""
        return self.roles.get("client")

    @property
    def log(self) -> Any:
        """The process of the transaction log, a `SimulatedLog`; None while there is none."""
        return self.roles.get("log")

    @property
    def shard_roles(self) -> list[str]:
        return [f"shard-{index}" for index in range(self.shards)]

    @property
    def worker_roles(self) -> list[str]:
        actors = (worker_actors(name, self.options.workers) for name in self.databases)
        return [actor.removeprefix("service-") for group in actors for actor in group]

    def after(
        self, delay_ms: int, process: SimulatedProcess | None, action: Callable[[], None]
    ) -> None:
        self._scheduler.after(delay_ms, process, action)

    def run_until(self, end_ms: int) -> None:
        self._scheduler.run_until(end_ms)

    def run_as(
        self, process: SimulatedProcess | None, action: Callable[..., None], *arguments: Any
    ) -> None:
        self._scheduler.run_as(process, action, *arguments)

    def plan(self, after_ms: int, action: Callable[[], None]) -> None:
        """Schedule a caller's action, starting the client process first if necessary."""
        self.planned += 1

        def act() -> None:
            if self.client is None:
                self.after(100, None, act)
                return
            self.planned -= 1
            self.run_as(self.client, action)

        self.after(after_ms, None, act)

    def plan_faults(self, kind: str, count: int, fault: Callable[[], None]) -> None:
        """Schedule faults at random times. Shrinking may omit any of them."""
        for _ in range(count):
            at_ms = self.rng.between(kind, 0, self.options.phase_ms)
            if self.rng.planned(kind):
                self.after(at_ms, None, partial(self.while_faulty, fault))

    def has_injected_fault(self) -> bool:
        return any(kind != "transaction" for kind, _ in self.rng.fired)

    def database_fault(self, service: str) -> str:  # noqa: ARG002 - for scripts
        return ""

    def while_faulty(self, fault: Callable[[], None]) -> None:
        if self.faulty:
            fault()

    def skip_to(self, wall_ms: int) -> None:
        """Skip ahead by advancing only the wall clock, since flows sleep by that clock."""
        if wall_ms > self.wall_ms:
            self.note("clock", f"skips {wall_ms - self.wall_ms} ms")
            self.jumped_ms += wall_ms - self.wall_ms

    def has_requests_under_way(self) -> bool:
        """Whether a caller's request prevents a skip of the clock; never in a random schedule."""
        return False

    def is_busy(self) -> bool:
        """Whether a layer has work of its own under way, so that the cluster is not at rest."""
        return False

    def further_findings(
        self, _log: LogContents, _readers: Mapping[str, LedgerReader]
    ) -> Iterable[tuple[Guarantee, str]]:
        """Return what the layers find wrong at the end of a run."""
        return ()

    def served_log(self) -> LogContents | None:
        log = self.log
        return log.contents if log is not None and log.serving else None

    def start_all(self) -> None:
        for role in (*self.stores.names, *self.worker_roles, *self.shard_roles, "client"):
            if role not in self.roles:
                self.start(role)

    def boot(self) -> None:
        """Start all processes, and wait until they serve."""
        self.start_all()
        self.run_until(BOOT_MS)

    def start(self, role: str) -> None:
        """Start a process in a role. A process that still runs in that role becomes a zombie."""
        process = self._add_process(role)
        previous = self.roles.get(role)
        if previous is not None and previous.alive:
            self.zombies[role] = previous
            previous.is_superseded = True
        self.roles[role] = process
        self.run_as(process, process.loop.run, process.boot)

    def start_missing(self, role: str) -> None:
        """Start a process for a role that has none, unless the role is no longer wanted."""
        wanted = not role.startswith("shard-") or int(role[6:]) < self.shards
        if role not in self.roles and wanted:
            self.start(role)

    def crash(self, process: SimulatedProcess, why: str = "killed") -> None:
        """Kill a process; its successor starts after a while."""
        if not process.alive:
            return
        self.note(why, process.name)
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

    def lose_writes(self, service: str) -> None:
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

    def send(self, message: NetworkMessage) -> None:
        self.point("before sending", message.method)
        self._transmit(message)

    def point(self, when: str, what: str) -> None:
        process = self._scheduler.running
        if not self.watched or process is None or process.role == "client":
            return
        if self._crashes_at(process.role, when, what):
            self.note("crashes", f"{process.name} {when} ({what})")
            self.crashed_when = when
            raise Crashed

    def stop(self) -> None:
        """Stop all processes, including crashed ones. The stores remain readable."""
        # A killed process may have coroutines that it will never await.
        with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
            for process in self.all_processes:
                process.stop()

    def dismantle(self) -> None:
        """Break the reference cycles between the parts, because collecting cycles is slow."""
        self.stop()
        for process in self.all_processes:
            if process.actor is not None:
                vars(process.actor).clear()
            vars(process).clear()
        vars(self._scheduler).clear()
        vars(self).clear()

    def _crashes_at(self, role: str, when: str, what: str) -> bool:  # noqa: ARG002 - for scripts
        return self.faulty and self.rng.hits("crash", self.options.crash)

    def _transmit(self, message: NetworkMessage) -> None:
        self._network.transmit(message)

    def _receive(self, process: SimulatedProcess, message: NetworkMessage) -> None:
        self.note(message.method, process.name)
        self.point("on receiving", message.method)
        process.handle(message)
        self.point("after handling", message.method)

    def _process_of(self, role: str, _caller: SimulatedProcess) -> SimulatedProcess | None:
        zombie = self.zombies.get(role)
        if zombie is not None and self.rng.hits("to zombie", 0.4):
            return zombie
        return self.roles.get(role)

    def _add_process(self, role: str) -> SimulatedProcess:
        number = self.starts[role] = self.starts.get(role, 0) + 1
        process = self._make_process(role, number)
        self.processes[process.name] = process
        self.all_processes.append(process)
        self.note("start", process.name)
        return process

    def _make_process(self, role: str, number: int) -> SimulatedProcess:
        if role == "log":
            return SimulatedLog(self, role, number)
        if role == "client":
            return SimulatedClient(self, role, number)
        if role.startswith("shard-"):
            return SimulatedShard(self, role, number)
        if self.database_model and (role in self.databases or service_of_worker(role)):
            process: SimulatedProcess = self.database_model.process(self, role, number)
            return process
        return NarratedService(self, role, number)
