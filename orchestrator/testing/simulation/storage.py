"""The durable data of a simulated cluster: a port, and the journals that most schedules use."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from raytx.orchestrator.storage.memory.journal import Journal, Point
from raytx.orchestrator.storage.memory.log_tables import LogContents, MemoryLogTables
from raytx.orchestrator.storage.memory.service_tables import MemoryServiceTables
from raytx.orchestrator.storage.tables import LogTables, ServiceTables, StoreError, StoreFullError

if TYPE_CHECKING:
    from raytx.orchestrator.runtime.participant import LedgerReader, StepState
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster
    from raytx.orchestrator.testing.simulation.process import SimulatedProcess
    from raytx.orchestrator.testing.simulation.workload import InitialJournals, InitialState


class Stores(Protocol):
    """The files of all roles that have one, and the faults of their disks."""

    # The roles that have a file.
    names: Collection[str]
    # None where the log is a real database.
    log_journal: Journal | None

    def open_log(self) -> LogTables:
        """Open the log's file as its new owner."""

    def open_service(self, name: str) -> ServiceTables:
        """Open a service's file as its new owner.

        Raises:
            StoreError: it cannot be opened now.
        """

    def read_log(self, owner: LogTables | None = None) -> LogContents:
        """Return the log's transactions, keys and watermark; its owner may have them at hand."""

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

    def open_log(self) -> LogTables:
        """Open the log's journal as its new owner."""
        return MemoryLogTables(self.journals["log"], self._cluster.run)

    def open_service(self, name: str) -> ServiceTables:
        """Open a service's journal as its new owner."""
        if self.journals[name].is_full:
            raise StoreFullError(28, "no space left on device")
        return MemoryServiceTables(self.journals[name], self._cluster.run)

    def read_log(self, owner: LogTables | None = None) -> LogContents:
        """Return the contents of the log's journal."""
        if isinstance(owner, MemoryLogTables):
            return owner.contents
        return LogContents.of(self.journals["log"])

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
        self.journals[name].is_full = True

    def make_room(self, name: str) -> None:
        """Make room on a disk."""
        self.journals[name].is_full = False

    def cannot_write(self, name: str) -> bool:
        """Return whether the disk is full."""
        return self.journals[name].is_full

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
            raise StoreError(5, "input/output error")
