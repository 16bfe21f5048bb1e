"""CPU time by role: this process as the client, and the deployment's actors, with restarts."""

import os
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import psutil

CLIENT = "client"


@dataclass(frozen=True, slots=True)
class Sample:
    """CPU seconds by role at `at_ns`, and the machine's busy share since the last sample."""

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
    samples: list[Sample] = field(default_factory=list)
    deaths: list[tuple[int, str]] = field(default_factory=list)


@dataclass(slots=True)
class _Watched:
    role: str
    name: str
    process: psutil.Process
    # CPU that it had used when it was first seen
    start_s: float
    last_s: float
    gone: bool = False
    # Whether its CPU is no longer counted
    ended: bool = False


class Meter:
    """Measures from its creation to `stop`; calling `sample` limits what a kill can hide.

    `statuses` returns the status of every actor. It is also called on the meter's own thread.
    """

    def __init__(self, statuses: Callable[[], Sequence[Mapping[str, Any]]]) -> None:
        self._statuses = statuses
        # Its thread starts with the first actor that is gone
        self._executor = ThreadPoolExecutor(1, "raytx-meter")
        self._requested: Future[Sequence[Mapping[str, Any]]] | None = None
        self._watched: dict[int, _Watched] = {}
        self._missing: set[str] = set()
        self._notes: list[str] = []
        self._samples: list[Sample] = []
        self._deaths: list[tuple[int, str]] = []
        # Number of restarted processes
        self.recovered = 0
        psutil.cpu_percent()
        first = statuses()
        self._restarts = _restarts(first)
        self._watch(first, from_birth=False)
        self._watch([{"role": CLIENT, "name": CLIENT, "pid": os.getpid()}], from_birth=False)
        self._samples.append(Sample(time.perf_counter_ns(), self._spent(), 0.0))

    def sample(self) -> None:
        """Read the CPU times; while a process is gone, look for its successor.

        Does not wait for the deployment, since the caller has orders to place: statuses are
        requested in the background and used at a later call. The CPU time of a successor counts
        from its start.
        """
        for watched in self._counted():
            if not _read(watched):
                self._missing.add(watched.name)
                self._deaths.append((time.perf_counter_ns(), watched.name))
        self._take_statuses()
        if self._missing and self._requested is None:
            self._requested = self._executor.submit(self._statuses)
        self._samples.append(
            Sample(time.perf_counter_ns(), self._spent(), psutil.cpu_percent() / 100)
        )

    def end_clients(self) -> None:
        """Stop counting clients: after the last outcome they only wait for the deployment."""
        for watched in self._counted():
            if watched.role == CLIENT:
                _read(watched)
                watched.ended = True

    def stop(self) -> Usage:
        self._executor.shutdown()
        self._take_statuses()
        for watched in self._counted():
            _read(watched)
        last = self._statuses()
        self._watch(last, from_birth=True)
        return Usage(
            self._spent(),
            max(0, _restarts(last) - self._restarts),
            self._notes,
            self._samples,
            self._deaths,
        )

    def _counted(self) -> list[_Watched]:
        return [
            watched for watched in self._watched.values() if not watched.gone and not watched.ended
        ]

    def _take_statuses(self) -> None:
        if self._requested is not None and self._requested.done():
            answered, self._requested = self._requested, None
            self._watch(answered.result(), from_birth=True)

    def _spent(self) -> defaultdict[str, float]:
        cpu_s: defaultdict[str, float] = defaultdict(float)
        for watched in self._watched.values():
            cpu_s[watched.role] += watched.last_s - watched.start_s
        return cpu_s

    def _watch(self, statuses: Sequence[Mapping[str, Any]], *, from_birth: bool) -> None:
        here = socket.gethostname()
        for status in statuses:
            pid, role, name = status["pid"], status["role"], status["name"]
            if pid is None or pid in self._watched:
                continue
            if status.get("node", here) != here:
                self._note(f"{name} runs on another node: its CPU is not counted")
                self._missing.discard(name)
                continue
            try:
                watched = _Watched(role, name, psutil.Process(pid), 0.0, 0.0)
            except psutil.NoSuchProcess:
                continue
            if _read(watched):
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
        if note not in self._notes:
            self._notes.append(note)


def _read(watched: _Watched) -> bool:
    try:
        times = watched.process.cpu_times()
    except (psutil.NoSuchProcess, psutil.AccessDenied):
        watched.gone = True
        return False
    watched.last_s = times.user + times.system
    return True


def _restarts(statuses: Sequence[Mapping[str, Any]]) -> int:
    return sum(status["restarts"] or 0 for status in statuses)
