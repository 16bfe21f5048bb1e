"""Faults that lose unsynced writes: power cuts on SQLite, and crashes of a PostgreSQL server."""

import signal
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.find_processes import POLL_S, send
from raytx.storage.data_directory import DataDirectory
from raytx.storage.processes import ProcessId, end_all
from raytx.testing.disk.sync_shim import SyncShim
from raytx.testing.postgres_server import PostgresServer

# A thread stops only when its current system call returns, which may be a slow sync.
_STOP_S_MAX = 30.0
# The states in /proc of a thread that is stopped, traced or dead.
_STILL = "TtZX"


class LostWrites(ABC):
    """Makes the databases of one storage engine lose their unsynced writes."""

    @abstractmethod
    def blackout(self, processes: Sequence[ProcessId]) -> AbstractContextManager[None]:
        """Lose the unsynced writes of all databases; the `with` block kills the `processes`."""

    def problems(self) -> Iterator[str]:
        """Yield the reasons why this run could not have noticed a missing sync."""
        return iter(())


class PowerCuts(LostWrites):
    """Power cuts for a data directory whose actors have loaded `shim`, with tracking enabled.

    `counts` receives the number of databases that had unsynced writes to lose.
    """

    def __init__(self, shim: SyncShim, data: Path, counts: Counter[str]) -> None:
        self._shim = shim
        self._directory = DataDirectory(data)
        self._counts = counts
        self._untracked: set[str] = set()
        counts["unsynced_logs_cut"] = 0

    def cut(self, actor: str, processes: Sequence[ProcessId]) -> None:
        """Stop an actor's processes and discard its unsynced writes; the caller must kill them.

        The kill comes last, so that no successor can open the database too early.
        """
        for process in processes:
            send(process, signal.SIGSTOP)
        if not processes or not all(map(_has_stopped, processes)):
            return
        with suppress(OSError):
            if not self._shim.is_loaded_by(processes[0].pid):
                self._untracked.add(actor)
        self._lose(actor)

    @contextmanager
    def blackout(self, processes: Sequence[ProcessId]) -> Iterator[None]:
        yield
        manifest = self._directory.manifest()
        if manifest is not None and not end_all(processes, _STOP_S_MAX):
            for actor in ("log", *manifest.services):
                self._lose(actor)

    def problems(self) -> Iterator[str]:
        for actor in sorted(self._untracked):
            yield f"{actor} ignored LD_PRELOAD, so its power cuts lost no writes"

    def _lose(self, actor: str) -> None:
        directory = self._directory
        path = directory.log_path if actor == "log" else directory.service_path(actor)
        self._counts["unsynced_logs_cut"] += 1 if self._shim.lose_unsynced(path) else 0


class ServerCrashes(LostWrites):
    """Crashes of a PostgreSQL server that this run has started."""

    def __init__(self, server: PostgresServer) -> None:
        self._server = server

    def crashing(self, kind: FaultKind) -> AbstractContextManager[None]:
        return self._server.crashing(by_backend=kind is FaultKind.BACKEND)

    @contextmanager
    def blackout(self, processes: Sequence[ProcessId]) -> Iterator[None]:  # noqa: ARG002 - only SQLite
        with self._server.crashing():
            yield
        # After a power failure the server has a new start time.
        self._server.stop()
        self._server.start()


def _has_stopped(process: ProcessId) -> bool:
    """Wait until no thread of a process runs any more; return False after the time limit."""
    end_s = time.monotonic() + _STOP_S_MAX
    while any(state not in _STILL for state in _thread_states(process.pid)):
        if time.monotonic() > end_s:
            return False
        time.sleep(POLL_S)
    return True


def _thread_states(pid: int) -> Iterator[str]:
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                yield (thread / "stat").read_text(errors="replace").rpartition(")")[2].split()[0]
