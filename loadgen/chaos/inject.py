"""Inject the faults of a plan: find the process, inject, wait until callers are served again."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raytx.loadgen.chaos.disk_faults import DELAY_US, full_disk, injected, wait_end
from raytx.loadgen.chaos.fault_plan import Kind, Step
from raytx.loadgen.chaos.find_processes import Targets, send
from raytx.loadgen.chaos.recovery_times import is_waited_for
from raytx.orchestrator.storage.processes import ProcessId

# Without an outcome for so long after a kill, something hangs
OUTCOME_S_MAX = 120.0
SUCCESSOR_S_MAX = 20.0
STRACE_S_MAX = 6.0
SERVING_S_MAX = 180.0
LOSES_DRIVER = frozenset({Kind.DRIVER, Kind.RAYLET, Kind.GCS, Kind.KEEPER, Kind.ALL})
LEAVES_ALIVE = frozenset(
    # Faults that do not kill the process, or not by this program
    {
        Kind.STOP,
        Kind.SLOW_DISK,
        Kind.FULL_DISK,
        Kind.DISK_ERROR,
        Kind.FAILOVER,
        Kind.ZOMBIE,
        Kind.PARTITION,
    }
)


class Load(Protocol):
    """The part of the load that the injector needs; `LoadProcess` is one."""

    def watch_recovery(self, actor: str, at_ns: int) -> int:
        """Watch for the first outcome after a kill; return a number for `took_ms`."""

    def took_ms(self, number: int, limit_s: float) -> float | None:
        """Wait for that outcome and return how long it took; None if it did not come."""

    def ray_kill(self, actor: str) -> int:
        """Kill an actor by `ray.kill`; return the time, or 0 if that failed."""

    def kill(self) -> ProcessId | None:
        """Send SIGKILL to the driver."""

    def start(self) -> None:
        """Start the driver again."""


@dataclass(slots=True)
class InjectedFault:
    """One fault of one process.

    Attributes:
        step: number of the plan's step.
        kind: the step's kind.
        actor: log, shard-0, inventory, driver, raylet, gcs_server, keeper or deployment.
        at_ns: time by the machine's monotonic clock.
        took_ms: from then to the first outcome that needed a successor; None: callers do not wait
            for this actor, or it did not come.
        missed: the process was not found, or survived.
        waited: whether callers wait for this actor, so that `took_ms` is expected.
    """

    step: int
    kind: Kind
    actor: str
    at_ns: int
    took_ms: float | None = None
    missed: bool = False
    waited: bool = True

    @property
    def killed(self) -> bool:
        """Return whether a process was killed."""
        return not self.missed and self.kind not in LEAVES_ALIVE

    @property
    def role(self) -> str:
        """Return the actor without a shard's number."""
        return "shard" if self.actor.startswith("shard-") else self.actor


def await_recoveries(
    load: Load, faults: Sequence[InjectedFault], on_fault: Callable[[InjectedFault], None]
) -> None:
    """Wait until every affected actor has served callers, and record how long that took.

    Args:
        load: the load.
        faults: the faults.
        on_fault: called with each fault that callers waited for.
    """
    waited = [fault for fault in faults if fault.waited]
    numbers = [
        load.watch_recovery("log" if fault.kind in LOSES_DRIVER else fault.actor, fault.at_ns)
        for fault in waited
    ]
    for number, fault in zip(numbers, waited, strict=True):
        fault.took_ms = load.took_ms(number, OUTCOME_S_MAX)
        on_fault(fault)


class FaultInjector:
    """Injects the steps of a plan, one after the other.

    Args:
        targets: the deployment's processes.
        load: the load.
        bring_up: restarts the deployment after its supervisor was killed, and returns when it
            serves.
        on_fault: called with every fault as it happens, and again after the recovery.
    """

    def __init__(
        self,
        targets: Targets,
        load: Load,
        bring_up: Callable[[], None],
        on_fault: Callable[[InjectedFault], None],
    ) -> None:
        self._targets, self._load, self._bring_up, self._on_fault = (
            targets,
            load,
            bring_up,
            on_fault,
        )
        self._stopped: list[ProcessId] = []
        # Set by `heal`, which ends every wait
        self._healing = threading.Event()
        self.faults: list[InjectedFault] = []
        self._injections: dict[Kind, Callable[[Step], list[InjectedFault]]] = {
            Kind.KILL: self._kill,
            Kind.TOGETHER: self._kill,
            Kind.RAY_KILL: self._ray_kill,
            Kind.STOP: self._stop,
            Kind.NESTED: self._nested,
            Kind.STRACE: self._strace,
            Kind.SLOW_DISK: self._slow_disk,
            Kind.DISK_ERROR: self._disk_error,
            Kind.FULL_DISK: self._full_disk,
            Kind.DRIVER: self._driver,
            Kind.RAYLET: self._raylet,
            Kind.GCS: self._gcs,
            Kind.KEEPER: self._keeper,
            Kind.ALL: self._all,
        }

    def inject(self, step: Step) -> list[InjectedFault]:
        """Inject the faults of a step, wait until callers are served again, return the faults."""
        self._healing.wait(step.pause_ms / 1_000)
        faults = self._injections[step.kind](step)
        if step.kind in LOSES_DRIVER:
            self._load.start()
        await_recoveries(self._load, faults, self._on_fault)
        return faults

    def heal(self) -> None:
        """End the fault that lasts; later ones have no pause before them and end at once."""
        self._healing.set()
        for process in self._stopped:
            send(process, signal.SIGCONT)
        self._stopped.clear()

    def _kill(self, step: Step) -> list[InjectedFault]:
        victims = [(actor, self._targets.living_processes(actor)) for actor in step.actors]
        return [self._kill_processes(step, actor, *processes) for actor, processes in victims]

    def _ray_kill(self, step: Step) -> list[InjectedFault]:
        at_ns = self._load.ray_kill(step.actors[0])
        return [self._record(step, step.actors[0], at_ns or time.monotonic_ns(), missed=not at_ns)]

    def _stop(self, step: Step) -> list[InjectedFault]:
        process = self._targets.actor(step.actors[0])
        if process is None or not send(process, signal.SIGSTOP):
            return [self._record(step, step.actors[0], missed=True)]
        self._stopped.append(process)
        fault = self._record(step, step.actors[0])
        self._healing.wait(step.hold_ms / 1_000)
        send(process, signal.SIGCONT)
        self._stopped.remove(process)
        # The recovery time counts from the end of the stop
        fault.at_ns = time.monotonic_ns()
        return [fault]

    def _nested(self, step: Step) -> list[InjectedFault]:
        process = self._targets.actor(step.actors[0])
        faults = [self._kill_processes(step, step.actors[0], process)]
        for _ in range(step.times - 1):
            process = self._targets.successor(step.actors[0], process, SUCCESSOR_S_MAX)
            faults[-1].waited = False
            faults.append(self._kill_processes(step, step.actors[0], process))
        return faults

    def _kill_processes(
        self, step: Step, actor: str, *processes: ProcessId | None
    ) -> InjectedFault:
        """Kill an actor's processes.

        All of them are killed if there are several, so that whichever serves afterwards is a
        successor.
        """
        at_ns = time.monotonic_ns()
        there = [send(process, signal.SIGKILL) for process in processes if process is not None]
        return self._record(step, actor, at_ns, missed=not any(there))

    def _strace(self, step: Step) -> list[InjectedFault]:
        return self._inject_until_end(step, f"signal=SIGKILL:when={step.at}")

    def _disk_error(self, step: Step) -> list[InjectedFault]:
        return self._inject_until_end(step, f"error=EIO:when={step.at}")

    def _inject_until_end(self, step: Step, what: str) -> list[InjectedFault]:
        process = self._targets.actor(step.actors[0])
        if process is None:
            return [self._record(step, step.actors[0], missed=True)]
        with injected(process, step.calls, what):
            ended = wait_end(process, STRACE_S_MAX)
            return [self._record(step, step.actors[0], missed=not ended)]

    def _slow_disk(self, step: Step) -> list[InjectedFault]:
        process = self._targets.actor(step.actors[0])
        if process is None:
            return [self._record(step, step.actors[0], missed=True)]
        fault = self._record(step, step.actors[0])
        with injected(process, step.calls, f"delay_enter={DELAY_US}"):
            self._healing.wait(step.hold_ms / 1_000)
        fault.at_ns = time.monotonic_ns()
        return [fault]

    def _full_disk(self, step: Step) -> list[InjectedFault]:
        with full_disk(self._targets.place.path):
            # Every order needs the log
            fault = self._record(step, "log")
            self._healing.wait(step.hold_ms / 1_000)
        fault.at_ns = time.monotonic_ns()
        return [fault]

    def _driver(self, step: Step) -> list[InjectedFault]:
        at_ns = time.monotonic_ns()
        return [self._record(step, "driver", at_ns, missed=self._load.kill() is None)]

    def _raylet(self, step: Step) -> list[InjectedFault]:
        return self._lose_server(step, "raylet")

    def _gcs(self, step: Step) -> list[InjectedFault]:
        return self._lose_server(step, "gcs_server")

    def _lose_server(self, step: Step, server: str) -> list[InjectedFault]:
        before = self._targets.record().run
        faults = [self._kill_processes(step, server, self._targets.server(server))]
        if not faults[0].missed:
            self._targets.wait_serving(before, SERVING_S_MAX)
        # Ray ends the driver sooner or later, since its cluster is gone
        self._load.kill()
        return faults

    def _keeper(self, step: Step) -> list[InjectedFault]:
        faults = [self._kill_processes(step, "keeper", self._targets.record().owner)]
        self._bring_up()
        self._load.kill()
        return faults

    def _all(self, step: Step) -> list[InjectedFault]:
        at_ns = time.monotonic_ns()
        for process in self._targets.all_processes():
            send(process, signal.SIGKILL)
        self._load.kill()
        faults = [self._record(step, "deployment", at_ns)]
        self._bring_up()
        return faults

    def _record(
        self, step: Step, actor: str, at_ns: int = 0, *, missed: bool = False
    ) -> InjectedFault:
        waited = step.kind in LOSES_DRIVER or is_waited_for(actor)
        fault = InjectedFault(
            step.number,
            step.kind,
            actor,
            at_ns or time.monotonic_ns(),
            missed=missed,
            waited=waited,
        )
        self.faults.append(fault)
        self._on_fault(fault)
        return fault
