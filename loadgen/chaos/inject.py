"""Inject the steps of a plan into processes and disks, and wait until callers are served again."""

import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

from raytx.deploy.connection.attachment import Deployment
from raytx.errors import config_error
from raytx.loadgen.chaos.fault_plan import LOSES_DRIVER, LOSS_KINDS, FaultKind, PlannedFault
from raytx.loadgen.chaos.find_processes import Targets, send
from raytx.loadgen.chaos.lost_writes import LostWrites, PowerCuts, ServerCrashes
from raytx.loadgen.chaos.recovery_times import InjectedFault, Load, await_recoveries, is_waited_for
from raytx.storage.processes import ProcessId, wait_for_exit

SUCCESSOR_S_MAX = 20.0
STRACE_S_MAX = 6.0
SERVING_S_MAX = 180.0
DELAY_US = 400_000
# Refuse to fill a larger file system, because it is too large to be a dedicated test disk.
FULL_BYTES_MAX = 4 << 30


class FaultInjector:
    """Injects the steps of a plan, one after the other.

    `bring_up` restarts the deployment after its supervisor was killed. `on_fault` is called twice
    for every fault: once at the injection, and once after the recovery. The faults that lose
    unsynced writes need `losses`. `in_blackout` keeps other readers of the databases from running.
    """

    def __init__(
        self,
        targets: Targets,
        load: Load,
        bring_up: Callable[[], None],
        on_fault: Callable[[InjectedFault], None],
        losses: LostWrites | None = None,
        *,
        in_blackout: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._targets = targets
        self._load = load
        self._losses = losses
        self._bring_up = bring_up
        self._on_fault = on_fault
        self._in_blackout = in_blackout
        self._healing = threading.Event()
        self.faults: list[InjectedFault] = []

    def inject(self, step: PlannedFault) -> list[InjectedFault]:
        self._healing.wait(step.pause_ms / 1_000)
        before = len(self.faults)
        if step.kind in LOSES_DRIVER:
            self._lose_driver(step)
            self._load.start()
        elif step.kind in LOSS_KINDS:
            self._lose_writes(step)
        else:
            self._harm_actors(step)
        await_recoveries(self._load, self.faults[before:], self._on_fault)
        return self.faults[before:]

    def heal(self) -> None:
        """End the active fault. Any later faults skip their pause and end immediately."""
        self._healing.set()

    def _harm_actors(self, step: PlannedFault) -> None:
        # A full-disk fault has no target actor, so watch the log, which every order needs.
        actor = step.actors[0] if step.actors else "log"
        process = self._targets.actor(actor)
        match step.kind:
            case FaultKind.KILL | FaultKind.TOGETHER:
                # Kill all processes of each actor, so that the next process to serve is a
                # successor.
                victims = {name: self._targets.living_processes(name) for name in step.actors}
                for name, processes in victims.items():
                    self._kill(step, name, *processes)
            case FaultKind.RAY_KILL:
                at_ns = self._load.ray_kill(actor)
                self._record(step, actor, at_ns, missed=not at_ns)
            case FaultKind.NESTED:
                for _ in range(step.times - 1):
                    self._kill(step, actor, process).waited = False
                    process = self._targets.successor(actor, process, SUCCESSOR_S_MAX)
                self._kill(step, actor, process)
            case FaultKind.FULL_DISK:
                self._hold(step, actor, full_disk(self._targets.place.path))
            case _ if process is None:
                self._record(step, actor, missed=True)
            case FaultKind.STOP:
                self._hold(step, actor, _stopped(process))
            case FaultKind.SLOW_DISK:
                self._hold(step, actor, injected(process, step.calls, f"delay_enter={DELAY_US}"))
            case _:
                fault = "signal=SIGKILL" if step.kind is FaultKind.STRACE else "error=EIO"
                with injected(process, step.calls, f"{fault}:when={step.at}"):
                    self._record(step, actor, missed=not wait_for_exit(process, STRACE_S_MAX))

    def _lose_writes(self, step: PlannedFault) -> None:
        losses = self._losses
        if isinstance(losses, ServerCrashes):
            with losses.crashing(step.kind):
                self._healing.wait(step.hold_ms / 1_000)
            self._record(step, "database")
            return
        assert isinstance(losses, PowerCuts)
        (actor,) = step.actors
        processes = self._targets.living_processes(actor)
        losses.cut(actor, processes)
        self._kill(step, actor, *processes)

    def _lose_driver(self, step: PlannedFault) -> None:
        at_ns = time.monotonic_ns()
        targets = self._targets
        match step.kind:
            case FaultKind.DRIVER:
                self._record(step, "driver", at_ns, missed=not self._load.kill())
            case FaultKind.KEEPER:
                record = targets.record()
                self._kill(step, "keeper", record.owner)
                if record.guardian is None:
                    self._bring_up()
                else:
                    targets.wait_serving(record.run, SERVING_S_MAX)
            case FaultKind.ALL:
                self._kill(step, "deployment", *targets.all_processes())
                self._load.kill()
                self._bring_up()
            case FaultKind.BLACKOUT:
                assert self._losses is not None
                processes = targets.all_processes()
                with self._in_blackout(), self._losses.blackout(processes):
                    self._kill(step, "deployment", *processes)
                    self._load.kill()
                self._bring_up()
            case _:
                server = "raylet" if step.kind is FaultKind.RAYLET else "gcs_server"
                run = targets.record().run
                if not self._kill(step, server, targets.server(server)).missed:
                    targets.wait_serving(run, SERVING_S_MAX)
        # Ray would eventually terminate the driver anyway, because its cluster is gone.
        self._load.kill()

    def _kill(self, step: PlannedFault, actor: str, *processes: ProcessId | None) -> InjectedFault:
        at_ns = time.monotonic_ns()
        alive = [send(process, signal.SIGKILL) for process in processes if process is not None]
        return self._record(step, actor, at_ns, missed=not any(alive))

    def _hold(
        self, step: PlannedFault, actor: str, condition: AbstractContextManager[object]
    ) -> None:
        with condition:
            fault = self._record(step, actor)
            self._healing.wait(step.hold_ms / 1_000)
        # The recovery time counts from the end of the fault.
        fault.at_ns = time.monotonic_ns()

    def _record(
        self, step: PlannedFault, actor: str, at_ns: int = 0, *, missed: bool = False
    ) -> InjectedFault:
        waited = step.kind in LOSES_DRIVER or is_waited_for(actor)
        at_ns = at_ns or time.monotonic_ns()
        fault = InjectedFault(step.number, step.kind, actor, at_ns, missed=missed, waited=waited)
        self.faults.append(fault)
        self._on_fault(fault)
        return fault


def ray_kill(deployment: Deployment, actor: str) -> int:
    """Kill an actor for good; return the monotonic time in ns, or 0 on failure."""
    import ray  # noqa: PLC0415 - a load without chaos needs no Ray

    try:
        handle = deployment.actor(actor)
        at_ns = time.monotonic_ns()
        ray.kill(handle)
    except Exception:  # noqa: BLE001 - whatever Ray raises, this process keeps placing orders
        return 0
    return at_ns


@contextmanager
def _stopped(process: ProcessId) -> Iterator[None]:
    send(process, signal.SIGSTOP)
    try:
        yield
    finally:
        send(process, signal.SIGCONT)


def has_strace() -> bool:
    return shutil.which("strace") is not None


@contextmanager
def injected(process: ProcessId, calls: Sequence[str], fault: str) -> Iterator[None]:
    """Have strace inject a fault such as `error=EIO:when=3` into a process's system calls."""
    names = ",".join(calls)
    null = subprocess.DEVNULL
    command = ["strace", "-f", "-qq", "-p", str(process.pid), "-o", os.devnull]
    command += ["-e", f"trace={names}", "-e", f"inject={names}:{fault}"]
    tracer = subprocess.Popen(command, stdin=null, stdout=null, stderr=null)  # noqa: S603 - a fixed command
    try:
        yield
    finally:
        # On SIGTERM, strace detaches from the process.
        tracer.terminate()
        with suppress(subprocess.TimeoutExpired):
            tracer.wait(STRACE_S_MAX)
        tracer.kill()
        tracer.wait()
        send(process, signal.SIGCONT)


@contextmanager
def full_disk(directory: Path) -> Iterator[int]:
    """Fill the directory's file system while in the context; yield the number of bytes taken."""
    system = os.statvfs(directory)
    if system.f_blocks * system.f_frsize > FULL_BYTES_MAX:
        raise config_error(
            f"{directory} is on a file system of more than {FULL_BYTES_MAX >> 30} GB: refusing to "
            "fill it"
        )
    with tempfile.NamedTemporaryFile(dir=directory, prefix="filler-") as filler:
        taken = 0
        for chunk in (1 << 20, 4096):
            # Write until the disk is full (ENOSPC).
            with suppress(OSError):
                while True:
                    os.posix_fallocate(filler.fileno(), taken, chunk)
                    taken += chunk
        yield taken


@contextmanager
def small_disk(size_mb: int) -> Iterator[Path]:
    """Mount a tmpfs of the given size for a `with` block, or raise E_CONFIG."""
    with tempfile.TemporaryDirectory(prefix="raytx-disk-") as where:
        mount = ["mount", "-t", "tmpfs", "-o", f"size={size_mb}m,mode=0700", "tmpfs", where]
        made = subprocess.run(mount, capture_output=True, text=True, check=False)  # noqa: S603 - a fixed command
        if made.returncode:
            message = f"cannot mount a tmpfs ({made.stderr.strip()}): run as root"
            raise config_error(message)
        try:
            yield Path(where)
        finally:
            subprocess.run(["umount", "-l", where], check=False)  # noqa: S603, S607 - as above
