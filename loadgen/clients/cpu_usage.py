"""Measures CPU time by role, for this client process and for the actors across their restarts."""

import os
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import pairwise

import psutil

from raytx.wire.statuses import ActorStatus

CLIENT = "client"
# A machine counts as full if its processors were this busy on average.
FULL_SHARE = 0.8
# The kernel counts CPU time in units of 1/100 s, so shares of a shorter time mean little.
SAMPLED_S_MIN = 0.2


@dataclass(frozen=True, slots=True)
class CpuSample:
    """CPU seconds by role at `at_ns`, and how busy the machine was since the last sample."""

    at_ns: int
    cpu_s: Mapping[str, float]
    busy: float


@dataclass(slots=True)
class Usage:
    """The user and system CPU seconds of a run, by role.

    `notes` tell the user what could not be measured. `deaths` has the time (`time.perf_counter_ns`)
    and name of each actor whose process was found dead.
    """

    cpu_s: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    restarts: int = 0
    notes: list[str] = field(default_factory=list)
    samples: list[CpuSample] = field(default_factory=list)
    deaths: list[tuple[int, str]] = field(default_factory=list)

    def us_per_order(self, orders: int) -> dict[str, float]:
        return {role: cpu_s * 1e6 / max(orders, 1) for role, cpu_s in sorted(self.cpu_s.items())}

    def crowding(self, processors: int) -> float:
        """Return the share of the machine that other programs took, or 0 if it was not full."""
        whole_s = 0.0
        busy_s = 0.0
        for before, after in pairwise(self.samples):
            span_s = (after.at_ns - before.at_ns) / 1e9 * processors
            whole_s += span_s
            busy_s += after.busy * span_s
        if whole_s < SAMPLED_S_MIN * processors or busy_s < FULL_SHARE * whole_s:
            return 0.0
        return max(0.0, busy_s - sum(self.samples[-1].cpu_s.values())) / whole_s


@dataclass(slots=True)
class _Watched:
    role: str
    name: str
    process: psutil.Process
    # The CPU time that the process had already used when it was first seen.
    start_s: float = 0.0
    last_s: float = 0.0
    is_counted: bool = True

    def read(self) -> bool:
        """Update the CPU time. Return False only on the call that first finds the process dead."""
        if self.is_counted:
            try:
                times = self.process.cpu_times()
            except psutil.NoSuchProcess, psutil.AccessDenied:
                self.is_counted = False
                return False
            self.last_s = times.user + times.system
        return True


class Meter:
    """Measures CPU time until `stop` is called.

    Call `sample` often, because the CPU time since the last sample is lost when a process is
    killed.

    `statuses` is a function that returns the status of every actor. The meter also calls this
    function on its own thread.
    """

    def __init__(self, statuses: Callable[[], Sequence[ActorStatus]]) -> None:
        self._statuses = statuses
        self._usage = Usage()
        # The executor starts its thread only when an actor first disappears.
        self._executor = ThreadPoolExecutor(1, "raytx-meter")
        self._requested: Future[Sequence[ActorStatus]] | None = None
        self._watched: dict[int, _Watched] = {}
        self._missing: set[str] = set()
        # Number of restarted processes.
        self.recovered = 0
        psutil.cpu_percent()
        first = statuses()
        self._restarts = _restarts(first)
        self._watch([*first, status_of(CLIENT, CLIENT, os.getpid())], from_birth=False)
        self._usage.samples.append(CpuSample(time.perf_counter_ns(), self._spent(), busy=0.0))

    def sample(self) -> None:
        """Read the CPU times, and look for the successor of any process that has exited.

        This method does not wait for the deployment, since the caller has orders to place. Statuses
        are requested in the background and used in a later call. The CPU time of a successor counts
        from the successor's start.
        """
        for watched in self._watched.values():
            if not watched.read():
                self._missing.add(watched.name)
                self._usage.deaths.append((time.perf_counter_ns(), watched.name))
        self._take_statuses()
        if self._missing and self._requested is None:
            self._requested = self._executor.submit(self._statuses)
        busy = psutil.cpu_percent() / 100
        self._usage.samples.append(CpuSample(time.perf_counter_ns(), self._spent(), busy))

    def end_clients(self) -> None:
        """Stop measuring the clients, because they are idle after the last outcome."""
        for watched in self._watched.values():
            if watched.role == CLIENT:
                watched.read()
                watched.is_counted = False

    def so_far(self) -> Usage:
        """Return the usage up to the last sample, without asking the deployment."""
        return replace(self._usage, cpu_s=self._spent(), restarts=self.recovered)

    def stop(self) -> Usage:
        self._executor.shutdown()
        self._take_statuses()
        for watched in self._watched.values():
            watched.read()
        last = self._statuses()
        self._watch(last, from_birth=True)
        restarts = max(0, _restarts(last) - self._restarts)
        return replace(self._usage, cpu_s=self._spent(), restarts=restarts)

    def _take_statuses(self) -> None:
        if self._requested is not None and self._requested.done():
            answered = self._requested
            self._requested = None
            self._watch(answered.result(), from_birth=True)

    def _spent(self) -> defaultdict[str, float]:
        cpu_s: defaultdict[str, float] = defaultdict(float)
        for watched in self._watched.values():
            cpu_s[watched.role] += watched.last_s - watched.start_s
        return cpu_s

    def _watch(self, statuses: Sequence[ActorStatus], *, from_birth: bool) -> None:
        here = socket.gethostname()
        for status in statuses:
            pid = status.pid
            role = status.role
            name = status.name
            if pid is None or pid in self._watched:
                continue
            if status.node not in (None, here):
                self._note(f"{name} runs on another node: its CPU is not counted")
                self._missing.discard(name)
                continue
            try:
                watched = _Watched(role, name, psutil.Process(pid))
            except psutil.NoSuchProcess:
                continue
            if watched.read():
                watched.start_s = 0.0 if from_birth else watched.last_s
                self._watched[pid] = watched
                self._missing.discard(name)
                if from_birth:
                    self.recovered += 1
                    self._note(
                        f"{name} was restarted: the CPU times include its startup, but not the "
                        "last moments of the old process"
                    )

    def _note(self, note: str) -> None:
        if note not in self._usage.notes:
            self._usage.notes.append(note)


def status_of(role: str, name: str, pid: int | None) -> ActorStatus:
    """Return a status that lets a meter measure a process that is not an actor."""
    return ActorStatus(role=role, name=name, pid=pid)


def _restarts(statuses: Sequence[ActorStatus]) -> int:
    return sum(status.restarts or 0 for status in statuses)
