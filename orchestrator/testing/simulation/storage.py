"""The durable data of a simulated cluster: a port, journals in memory, and SQL readers."""

# ruff: noqa: ARG002 - `Stores` explains the methods and their arguments

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from raytx.actors.runtime.state import decode_value
from raytx.actors.runtime.store_reader import SnapshotState
from raytx.orchestrator.admin.audit import audit_snapshots
from raytx.orchestrator.core.records import Decided
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import LedgerReader, StepState
from raytx.orchestrator.storage.log_rows import decode_record, digest_of_key, load_stored
from raytx.orchestrator.storage.memory.journal import Journal, Point
from raytx.orchestrator.storage.memory.log_tables import LogContents, MemoryLogTables
from raytx.orchestrator.storage.memory.service_tables import MemoryServiceTables, ServiceContents
from raytx.orchestrator.storage.tables import (
    LogTables,
    ServiceTables,
    Snapshot,
    StoreError,
    StoreFullError,
)
from raytx.orchestrator.testing.simulation.world import World
from raytx.orchestrator.transaction_log.reader import LogReader, StoredRecord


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

    def states_of(self, transaction: str) -> dict[str, str]:
        """Return the state of a transaction's steps in all ledgers; tombstones may be missing."""

    def read_state(self, name: str) -> dict[str, Any]:
        """Return a service's committed state."""

    def read_records(self) -> list[StoredRecord]:
        """Return the log's records in order; only a journal still has those that were purged."""

    def has_written(self, name: str) -> bool:
        """Return whether a service has written anything, apart from opening its file."""

    def damages(self) -> Iterator[str]:
        """Yield any corruption of the files themselves."""

    def snapshot(self) -> InitialState:
        """Return the present state without open transactions, for other clusters to begin with."""

    def close(self) -> None:
        """Close all files."""

    def died(self, role: str) -> None:
        """Handle the death of a process, possibly with a loss of power."""

    def fill(self, name: str) -> None:
        """Fill a disk."""

    def make_room(self, name: str) -> None:
        """Make room on a disk."""

    def cannot_write(self, name: str) -> bool:
        """Return whether a process should wait for room; False where it finds out by writing."""


class InitialState(Protocol):
    """The durable state of a deployment without open transactions.

    Attributes:
        app: services and sagas.
        decisions: of the transactions in it.
        ended_ms: simulated time that has passed.
    """

    @property
    def app(self) -> App: ...

    @property
    def decisions(self) -> Mapping[str, Decided]: ...

    @property
    def ended_ms(self) -> int: ...

    def stores(self, world: World) -> Stores:
        """Return stores for one cluster that begin with this state."""


@dataclass(frozen=True, slots=True)
class InitialJournals:
    """A state in journals."""

    app: App
    entries: Mapping[str, Sequence[Any]]
    decisions: Mapping[str, Decided] = field(default_factory=dict)
    ended_ms: int = 0

    def stores(self, world: World) -> Stores:
        return JournalStores(world, self)


def empty_journals(app: App) -> InitialJournals:
    return InitialJournals(app, {"log": (), **{service.name: () for service in app.services}})


class JournalStores:
    """Journals in memory: batches are written, synced, and lost."""

    def __init__(self, world: World, initial: InitialJournals) -> None:
        self.names: Collection[str] = initial.entries.keys()
        self.journals = {name: Journal(name, entries) for name, entries in initial.entries.items()}
        for journal in self.journals.values():
            journal.at = self._at
        self.log_journal: Journal | None = self.journals["log"]
        self._world, self._initial = world, initial

    def open_log(self) -> LogTables:
        return MemoryLogTables(self.journals["log"], self._world.run)

    def open_service(self, name: str) -> ServiceTables:
        if self.journals[name].is_full:
            raise StoreFullError(28, "no space left on device")
        return MemoryServiceTables(self.journals[name], self._world.run)

    def read_log(self, owner: LogTables | None = None) -> LogContents:
        if isinstance(owner, MemoryLogTables):
            return owner.contents
        return LogContents.of(self.journals["log"])

    def read_service(self, name: str) -> LedgerReader:
        return self._world.app.by_service[name].local_reader(self.journals[name])

    def history_of(self, name: str) -> Iterator[StepState]:
        """Yield every state that any step has had, in the order of writing."""
        return self._world.app.by_service[name].local_history(self.journals[name])

    def states_of(self, transaction: str) -> dict[str, str]:
        states: dict[str, str] = {}
        for name in self._world.app.by_service:
            mine = {
                row.step: row.state
                for row in self.history_of(name)
                if row.transaction == transaction
            }
            # Another execution of a flow may have left a tombstone of that name at another service
            states |= {step: state for step, state in mine.items() if state != "ROLLED_BACK"}
        return states

    def read_state(self, name: str) -> dict[str, Any]:
        rows = ServiceContents.of(self.journals[name]).state.values()
        return {key: decode_value(value) for key, value, _ in rows}

    def read_records(self) -> list[StoredRecord]:
        turns = [turn.changes for turn in self.journals["log"].entries if turn.changes is not None]
        decoded = ((row[0], decode_record(bytes(row[2]))) for turn in turns for row in turn.records)
        return [StoredRecord(sequence, one.at_ms, one.record) for sequence, one in decoded]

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
            decisions=dict(self._world.decisions),
            ended_ms=self._world.now_ms,
        )

    def close(self) -> None:
        """Remove the references to the cluster; a journal needs no closing."""
        for journal in self.journals.values():
            del journal.at

    def died(self, role: str) -> None:
        """Handle the death of a process, possibly with a loss of power."""
        world, journal = self._world, self.journals[role]
        if world.faulty and world.rng.hits("power", world.options.power):
            unsynced = len(journal.entries) - journal.synced
            world.coverage.power_failed(
                journal, journal.lose_unsynced(world.rng.between("kept", 0, unsynced))
            )
        elif world.power_fails:
            world.coverage.power_failed(journal, journal.lose_unsynced(0))

    def fill(self, name: str) -> None:
        self.journals[name].is_full = True

    def make_room(self, name: str) -> None:
        self.journals[name].is_full = False

    def cannot_write(self, name: str) -> bool:
        return self.journals[name].is_full

    def _at(self, journal: Journal, point: Point) -> None:
        world = self._world
        if world.watched:
            world.point(point.value, journal.name)
        error = world.options.disk_error
        if point is Point.SYNC and world.faulty and error and world.rng.hits("disk_error", error):
            if world.rng.between("applied", 0, 1):
                journal.synced = len(journal.entries)
            else:
                del journal.entries[-1]
            world.coverage.disk_failed()
            raise StoreError(5, "input/output error")


class SqlStores(ABC):
    """The part of `Stores` that reads, through snapshots."""

    log_journal: Journal | None = None

    def __init__(self, world: World) -> None:
        self.names: Collection[str] = ("log", *world.app.by_service)
        self._world = world

    def read_log(self, owner: LogTables | None = None) -> LogContents:
        contents = LogContents()
        with closing(self._read("log")) as sql:
            contents.meta.update(sql.meta)
            stored = load_stored(sql, [txn for (txn,) in sql.rows("SELECT txn FROM transactions")])
        for one in sorted(stored, key=lambda one: one.begun.transaction):
            contents.transactions[one.begun.transaction] = one
            contents.keys[digest_of_key(one.begun.key)] = one.begun.transaction
        return contents

    def read_service(self, name: str) -> LedgerReader:
        return self._world.app.by_service[name].reader(self._read(name))

    def history_of(self, name: str) -> Iterator[StepState]:
        """Yield nothing: a ledger keeps no history."""
        return iter(())

    def states_of(self, transaction: str) -> dict[str, str]:
        states: dict[str, str] = {}
        for name in self._world.app.by_service:
            with closing(self.read_service(name)) as reader:
                states |= {row.step: row.state for row in reader.rows(transaction)}
        return states

    def read_state(self, name: str) -> dict[str, Any]:
        with closing(self._read(name)) as sql:
            return dict(SnapshotState(sql).items())

    def read_records(self) -> list[StoredRecord]:
        with closing(LogReader(self._read("log"))) as log:
            return list(log.records())

    def has_written(self, name: str) -> bool:
        """Return False: that is not known here."""
        return False

    def damages(self) -> Iterator[str]:
        readers = {name: self.read_service(name) for name in self._world.app.by_service}
        with closing(LogReader(self._read("log"))) as log:
            report = audit_snapshots(self._world.app, log, readers, log)
        for reader in readers.values():
            reader.close()
        return iter([f"{found.check}: {found.text}" for found in report.examples])

    @abstractmethod
    def _read(self, name: str) -> Snapshot:
        """Take a snapshot of a role's store."""
