"""A whole simulated deployment: the log, the shards, the services and a client."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.rpc.transport import service_of_worker, worker_actors
from raytx.orchestrator.storage.memory.log_tables import LogContents
from raytx.orchestrator.wire.records import Decided, Parked
from raytx.testing.contract.flows import await_advice
from raytx.testing.simulation.callers.client import SimulatedClient
from raytx.testing.simulation.checks.guarantees import Guarantee
from raytx.testing.simulation.clusters.world import ViolationError
from raytx.testing.simulation.processes.log import SimulatedLog
from raytx.testing.simulation.processes.process import Network, SimulatedProcess
from raytx.testing.simulation.processes.service import SimulatedService
from raytx.testing.simulation.processes.shard import SimulatedShard

BOOT_MS = 20
LEAD_UP_EVENTS = 30
# A start or signal can get these refusals because of what its target has done.
REFUSALS_OF_TARGETS = (
    ErrorCode.TOO_LATE,
    ErrorCode.UNKNOWN,
    ErrorCode.EVENT_CONFLICT,
    ErrorCode.KEY_ABORTED,
)
# These errors abort a flow that has not waited yet. After a wait, they park the flow instead.
_AFTER_A_WAIT = (ErrorCode.FLOW_FAILED, ErrorCode.REPLAY)


class SimulatedCluster(Network):
    """Everything that a schedule can act on."""

    # The number of scheduled caller actions that have not happened yet.
    planned = 0
    # The simulated time spent doing nothing but waiting for a scheduled caller action.
    idle_ms = 0
    # Random callers reuse inputs and cancel flows, so a correct app can get these refusals.
    refusals_to_resolve: tuple[str, ...] = (*REFUSALS_OF_TARGETS, ErrorCode.KEY_CONFLICT)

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

    def served_log(self) -> LogContents | None:
        log = self.log
        return log.contents if log is not None and log.serving else None

    def app_errors(self) -> list[str]:
        """Return the errors from the app's code, and those of parked steps and flows."""
        log = self.served_log()
        held = log.held().values() if log else ()
        parked = [
            describe_error(parked) for stored in held for parked in stored.parked if parked.code
        ]
        shard = self.roles.get("shard-0")
        ticks = shard.schedule_errors() if isinstance(shard, SimulatedShard) else []
        return list(dict.fromkeys([*self.mistakes, *parked, *ticks]))

    def explained(self, failure: str) -> str:
        """Prefix the text of a failure with the app's own errors, which are the usual cause."""
        return "\n".join([*self.app_errors(), failure])

    def verdict(self, error: ViolationError) -> tuple[str, str]:
        """Return the broken guarantee and a description that includes the app's errors.

        The app's errors come first if a transaction did not end, since they are the likely cause.
        """
        if error.guarantee == Guarantee.LIVE:
            return error.guarantee, self.explained(error.text)
        return error.guarantee, "\n".join([error.text, *self.app_errors()])

    def lead_up(self, guarantee: str = "") -> list[tuple[int, str, str]]:
        """Return the last few events before a failure, or [] if the app's code had no errors."""
        if not self.app_errors():
            return []
        # Cut the trace at the last error, because a transaction that never ends adds only retries
        # and polls after that point.
        end = max(self.mistakes.values(), default=None) if guarantee == Guarantee.LIVE else None
        return self.trace[:end][-LEAD_UP_EVENTS:]

    def start_all(self) -> None:
        for role in (*self.stores.names, *self.worker_roles, *self.shard_roles, "client"):
            if role not in self.roles:
                self.start(role)

    def boot(self) -> None:
        """Start all processes, and wait until they serve."""
        self.start_all()
        self.run_until(BOOT_MS)

    def stop(self) -> None:
        """Stop all processes, including crashed ones. The stores remain readable."""
        # A killed process may have coroutines that it will never await.
        with warnings.catch_warnings(action="ignore", category=RuntimeWarning):
            for process in self._all_processes:
                process.stop()

    def dismantle(self) -> None:
        """Break the reference cycles between the parts, because collecting cycles is slow."""
        self.stop()
        for process in self._all_processes:
            if process.actor is not None:
                vars(process.actor).clear()
            vars(process).clear()
        vars(self.coverage).clear()
        vars(self).clear()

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
        return SimulatedService(self, role, number)


def describe_error(record: Decided | Parked) -> str:
    text = f"{record.code}: {record.message}"
    if record.code == ErrorCode.FLOW_FAILED:
        text += await_advice(record.message)
    if isinstance(record, Parked) and not record.step and record.code in _AFTER_A_WAIT:
        text += "\nthe transaction has waited or has no caller, so it is parked instead of aborted"
    return text
