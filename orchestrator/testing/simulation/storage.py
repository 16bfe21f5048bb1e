"""The durable data of a simulated cluster: a port, and the journals that most schedules use."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol, cast

from raytx.actors.runtime.memory_store import MemoryStore
from raytx.orchestrator.testing.simulation.journal import Journal, Point
from raytx.orchestrator.testing.simulation.log_model import LogModel, MemoryLog

if TYPE_CHECKING:
    from raytx.actors.runtime.store import Store
    from raytx.orchestrator.runtime.participant import LedgerReader, StepState
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster
    from raytx.orchestrator.testing.simulation.log import AnyLog
    from raytx.orchestrator.testing.simulation.process import SimulatedProcess
    from raytx.orchestrator.testing.simulation.workload import InitialJournals, InitialState


class Stores(Protocol):
    """The files of all roles that have one, and the faults of their disks."""

    # The roles that have a file.
    names: Collection[str]
    # None where the log is a real database.
    log_journal: Journal | None

    def open_log(self) -> AnyLog:
        """Open the log's file as its new owner."""

    def open_service(self, name: str) -> Store:
        """Open a service's file as its new owner.

        Raises:
            StoreError: it cannot be opened now.
        """

    def read_log(self) -> LogModel:
        """Return the contents of the log's file."""

    def read_service(self, name: str) -> LedgerReader:
        """Return a reader of a service's file."""

    def history_of(self, name: str) -> Iterator[StepState]:
        """Yield every state that any step of a service has had, in order, where it is kept."""

    def has_written(self, name: str) -> bool:
        """Return whether a service has written anything, apart from opening its file."""

    def damages(self) -> Iterator[str]:
        """Yield what is wrong with the files themselves."""

    def snapshot(self) -> InitialState:
        """Return the present state without open transactions, for other clusters to begin with."""

    def close(self) -> None:
        """Close all files."""

    def died(self, process: SimulatedProcess) -> None:
        """Handle the death of a process, possibly with a loss of power."""

    def fill(self, name: str) -> None:
        """Fill a disk."""

    def make_room(self, name: str) -> None:
        """Make room on a disk."""

    def cannot_write(self, name: str) -> bool:
        """Return whether a process should wait for room; False where it finds out by writing."""


class _ServiceStore(MemoryStore):
    """A service's store in a journal, with what its actor asks of the database.

    Args:
        journal: of the service.
        has_room: whether the disk has room for new work.
    """

    def __init__(self, journal: Journal, has_room: Callable[[], bool]) -> None:
        super().__init__(journal)
        self.uuid, self.sequence, self.epoch, self.restarts = (
            "",
            0,
            journal.owner,
            journal.owner - 1,
        )
        self._has_room = has_room

    def has_room(self, now_ms: int) -> bool:
        """Return whether new work may begin; what has begun uses reserved space."""
        del now_ms
        return self._has_room()


class JournalStores:
    """Journals in memory: batches are written, synced, and lost.

    Args:
        cluster: decides about faults and crashes.
        initial: the entries at the beginning.
    """

    def __init__(self, cluster: SimulatedCluster, initial: InitialJournals) -> None:
        self.names: Collection[str] = initial.entries.keys()
        self.journals = {name: Journal(name, entries) for name, entries in initial.entries.items()}
        for journal in self.journals.values():
            journal.at = self._at
        self.log_journal: Journal | None = self.journals["log"]
        self._cluster, self._initial = cluster, initial
        self._full: set[str] = set()

    def open_log(self) -> AnyLog:
        """Open the log's journal as its new owner."""
        return MemoryLog(
            self.journals["log"], self._cluster.options.retention_ms, self._cluster.run
        )

    def open_service(self, name: str) -> Store:
        """Open a service's journal as its new owner."""
        if name in self._full:
            raise OSError(28, "no space left on device")
        return cast("Store", _ServiceStore(self.journals[name], lambda: name not in self._full))

    def read_log(self) -> LogModel:
        """Return the contents of the log's journal."""
        return MemoryLog(
            self.journals["log"], self._cluster.options.retention_ms, read_only=True
        ).model

    def read_service(self, name: str) -> LedgerReader:
        """Return a reader of a service's journal."""
        return self._cluster.app.by_service[name].local_reader(self.journals[name])

    def history_of(self, name: str) -> Iterator[StepState]:
        """Yield every state that any step has had, in the order of writing."""
        return self._cluster.app.by_service[name].local_history(self.journals[name])

    def has_written(self, name: str) -> bool:
        """Return whether a service has written anything, apart from opening its file."""
        return len(self.journals[name].entries) > len(self._initial.entries[name]) + 2

    def damages(self) -> Iterator[str]:
        """Yield nothing: a journal cannot be damaged."""
        return iter(())

    def snapshot(self) -> InitialState:
        """Return the present state without open transactions, for other clusters to begin with."""
        entries = {name: tuple(journal.entries) for name, journal in self.journals.items()}
        entries["log"] = (("_restored", self.read_log().snapshot(), 0),)
        return replace(
            self._initial,
            entries=entries,
            decisions=dict(self._cluster.decisions),
            ended_ms=self._cluster.now_ms,
        )

    def close(self) -> None:
        """Remove the references to the cluster; a journal needs no closing."""
        for journal in self.journals.values():
            del journal.at

    def died(self, process: SimulatedProcess) -> None:
        """Handle the death of a process, possibly with a loss of power."""
        cluster, journal = self._cluster, self.journals[process.role]
        if cluster.faulty and cluster.rng.hits("power", cluster.options.power):
            unsynced = len(journal.entries) - journal.synced
            cluster.coverage.power_failed(
                journal, journal.lose_unsynced(cluster.rng.between("kept", 0, unsynced))
            )
        elif cluster.power_fails:
            cluster.coverage.power_failed(journal, journal.lose_unsynced(0))

    def fill(self, name: str) -> None:
        """Fill a disk."""
        self._full.add(name)

    def make_room(self, name: str) -> None:
        """Make room on a disk."""
        self._full.discard(name)

    def cannot_write(self, name: str) -> bool:
        """Return whether the disk is full."""
        return name in self._full

    def _at(self, journal: Journal, point: Point) -> None:
        cluster = self._cluster
        if cluster.watched:
            cluster.point(point.value, journal.name)
        error = cluster.options.disk_error
        if (
            point is Point.SYNC
            and cluster.faulty
            and error
            and cluster.rng.hits("disk_error", error)
        ):
            if cluster.rng.between("applied", 0, 1):
                journal.synced = len(journal.entries)
            else:
                del journal.entries[-1]
            cluster.coverage.disk_failed()
            raise OSError(5, "input/output error")
