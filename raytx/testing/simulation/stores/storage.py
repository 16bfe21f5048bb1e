"""The durable data of a simulated cluster: journals in memory, or the tables of a database."""

from __future__ import annotations

import errno
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn, Protocol

from raytx.actors.runtime.handler_state.state import decode_value
from raytx.actors.runtime.stored_state.store_reader import SnapshotState
from raytx.admin.audit.auditor import audit_snapshots
from raytx.application.app import App
from raytx.application.participant import LedgerReader, StepState
from raytx.orchestrator.transaction_log.needed_transactions import late_rollbacks_in
from raytx.orchestrator.transaction_log.reader import LogReader, StoredRecord
from raytx.storage.log_lookups import LogLookups, SqlLookups
from raytx.storage.log_rows import bound_to, decode_record, digest_of_key, load_stored
from raytx.storage.memory.journal import Journal, Point
from raytx.storage.memory.log_tables import LogContents, MemoryLogTables
from raytx.storage.memory.service_tables import MemoryServiceTables, ServiceContents, ledger_history
from raytx.storage.tables import LogTables, ServiceTables, StoreError, StoreFullError, StoreSnapshot
from raytx.testing.clock import first_ms
from raytx.testing.outside import ProviderBooks
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.stores.database_model import DatabaseModel
from raytx.testing.simulation.stores.journal_sql import JournalSql
from raytx.wire.messages import Kind
from raytx.wire.records import Decided


class StoreHost(Protocol):
    """The part of `World` that decides on the stores' faults, and hears of their violations."""

    app: App
    options: Options
    rng: SeededRandom
    run: str
    faulty: bool
    power_fails: bool

    def point(self, when: str, what: str) -> None: ...

    def observe(self, event: str, *details: Any) -> None: ...

    def violation(self, guarantee: Guarantee, text: str) -> NoReturn: ...


@dataclass(frozen=True, slots=True)
class InitialState:
    """The durable state of a deployment without open transactions.

    Attributes:
        app: its services and flows.
        stores: a function that returns one cluster's stores, initialized with this state.
        decisions: the decisions of the transactions that led to this state.
        ended_ms: the simulated time that those transactions took.
        books: what the fake providers have recorded for those transactions, by service.
        first_ms: when the first of those transactions began, in Unix ms.
    """

    app: App
    stores: Callable[[StoreHost], Stores]
    decisions: Mapping[str, Decided] = field(default_factory=dict)
    ended_ms: int = 0
    database_model: DatabaseModel | None = None
    books: Mapping[str, ProviderBooks] = field(default_factory=dict)
    first_ms: int = field(default_factory=first_ms)


class Stores(ABC):
    """The stores of the log and the services, and the faults of their disks.

    `names` lists the roles that have a store. `full` lists the roles that must wait for disk space.
    """

    # This is None if the log is a real database.
    log_journal: Journal | None = None
    # Whether `save` makes a copy, so that the cluster can go on afterwards.
    saves_a_copy = True
    # The sequence of the last record that the log's process has confirmed.
    last_durable = 0

    def __init__(self, world: StoreHost) -> None:
        self.names = ("log", *world.app.by_service)
        self.full: set[str] = set()
        # See `Place.read_note`.
        self.notes: dict[str, object] = {}
        self._world = world

    @abstractmethod
    def open_log(self) -> LogTables:
        """Open the log's store as its new owner."""

    @abstractmethod
    def open_service(self, name: str) -> ServiceTables:
        """Open a service's store as its new owner. A temporary failure raises `StoreError`."""

    @abstractmethod
    def read_log(self, owner: LogTables | None = None) -> LogContents:
        """Return the log's transactions, keys and watermark, possibly from the owner's cache."""

    @abstractmethod
    def read_records(self) -> list[StoredRecord]:
        """Return the log's records in order. Only a journal also returns purged records."""

    @abstractmethod
    def read_service(self, name: str) -> LedgerReader: ...

    @abstractmethod
    def read_sql(self, name: str) -> StoreSnapshot:
        """Return a role's tables, which must be closed before the next simulated event."""

    @abstractmethod
    def late_rollbacks(self, name: str) -> list[str]:
        """Return the transaction of each late rollback that a service has stored."""

    @abstractmethod
    def read_state(self, name: str) -> dict[str, Any]: ...

    @abstractmethod
    def history_of(self, name: str, transaction: str | None = None) -> Iterator[StepState]:
        """Yield the states of a service's steps in order.

        A database keeps only the last state of each step.
        """

    @abstractmethod
    def save(self) -> Callable[[StoreHost], Stores]:
        """Save the current contents, and return a function for `InitialState.stores`."""

    @abstractmethod
    def close(self) -> None: ...

    def log_lookups(self, owner: LogTables | None) -> LogLookups:
        """Return the data that the log's `load` reads; see `read_log`."""
        return self.read_log(owner)

    def log_wrote(self, last_record: int) -> None:
        self.last_durable = last_record

    def whole_log(self) -> list[StoredRecord]:
        """Return all records as they were written, even if they were purged or erased since."""
        return self.read_records()

    def inherit_log(self, records: list[StoredRecord]) -> None:
        """Take over the `whole_log` of the stores from which these were copied."""

    def has_written(self, name: str) -> bool:  # noqa: ARG002 - only a journal shows it
        """Return whether a service is known to have written anything since it first opened."""
        return False

    def damages(self) -> Iterator[str]:
        """Yield any corruption of the stores themselves."""
        return iter(())

    def died(self, role: str) -> None:
        """Handle the death of a process, possibly with a loss of power."""

    def crash_server(self) -> None:
        """Lose unsynced commits of every store, without ending the processes that own them."""

    def lacks_synced_row(self, name: str, transaction: str, step: str) -> bool:  # noqa: ARG002 - only a journal shows it
        """Return whether a service is known never to have synced a step's ledger row."""
        return False

    def fill(self, name: str) -> None:
        self.full.add(name)

    def make_room(self, name: str) -> None:
        self.full.discard(name)

    def check_room(self, name: str) -> None:
        if name in self.full:
            raise StoreFullError(errno.ENOSPC, "no space left on device")

    def _loses_power(self) -> bool:
        return self._world.faulty and self._world.rng.hits("power", self._world.options.power)

    def _has_disk_error(self, points_per_commit: int) -> bool:
        probability = self._world.options.disk_error / points_per_commit
        return self._world.faulty and self._world.rng.hits("disk_error", probability)


def empty_journals(app: App) -> InitialState:
    return InitialState(app, partial(JournalStores, dict.fromkeys(("log", *app.by_service), ())))


class JournalStores(Stores):
    """Stores in in-memory journals, whose entries can be written, synced or lost."""

    def __init__(self, entries: Mapping[str, Sequence[Any]], world: StoreHost) -> None:
        super().__init__(world)
        self.journals = {name: Journal(name, entries[name]) for name in self.names}
        for journal in self.journals.values():
            journal.at = self._at
        self.log_journal = self.journals["log"]
        self._sql: dict[str, JournalSql] = {}

    def open_log(self) -> LogTables:
        return MemoryLogTables(self.journals["log"], self._world.run)

    def open_service(self, name: str) -> ServiceTables:
        self.check_room(name)
        return MemoryServiceTables(self.journals[name], self._world.run)

    def read_log(self, owner: LogTables | None = None) -> LogContents:
        if isinstance(owner, MemoryLogTables):
            return owner.contents
        try:
            return LogContents.of(self.journals["log"])
        except KeyError as missing:
            text = f"the log's store was changed after {missing} had been deleted from it"
            self._world.violation(Guarantee.INTACT, text)

    def read_service(self, name: str) -> LedgerReader:
        return self._world.app.by_service[name].local_reader(self.journals[name])

    def history_of(self, name: str, transaction: str | None = None) -> Iterator[StepState]:
        history = self._world.app.by_service[name].local_history(self.journals[name])
        return (row for row in history if transaction in (None, row.transaction))

    def late_rollbacks(self, name: str) -> list[str]:
        calls = ServiceContents.of(self.journals[name]).calls.values()
        return [txn for txn, _step, kind, *_ in calls if kind == Kind.ROLLBACK]

    def read_state(self, name: str) -> dict[str, Any]:
        rows = ServiceContents.of(self.journals[name]).state.values()
        return {key: decode_value(value) for key, value, _ in rows}

    def read_records(self) -> list[StoredRecord]:
        written = [
            entry.changes for entry in self.journals["log"].entries if entry.changes is not None
        ]
        decoded = (
            (row[0], decode_record(bytes(row[2]))) for entry in written for row in entry.records
        )
        return [
            StoredRecord(sequence, envelope.at_ms, envelope.record)
            for sequence, envelope in decoded
        ]

    def read_sql(self, name: str) -> StoreSnapshot:
        if name not in self._sql:
            self._sql[name] = JournalSql(self.journals[name])
        self._sql[name].renew()
        return self._sql[name]

    def has_written(self, name: str) -> bool:
        return len(self.journals[name].entries) > len(self.journals[name].beginning) + 2

    def save(self) -> Callable[[StoreHost], Stores]:
        entries = {name: tuple(journal.entries) for name, journal in self.journals.items()}
        return partial(JournalStores, entries)

    def close(self) -> None:
        """Remove the references to the cluster; a journal needs no closing."""
        for journal in self.journals.values():
            del journal.at
        for sql in self._sql.values():
            sql.connection.close()

    def died(self, role: str) -> None:
        world = self._world
        journal = self.journals[role]
        if self._loses_power():
            kept = world.rng.between("kept", 0, len(journal.entries) - journal.synced)
            world.observe("power_failed", journal, journal.lose_unsynced(kept))
        elif world.power_fails:
            world.observe("power_failed", journal, journal.lose_unsynced(0))

    def crash_server(self) -> None:
        for journal in self.journals.values():
            journal.lose_unsynced(
                self._world.rng.between("kept", 0, len(journal.entries) - journal.synced)
            )

    def lacks_synced_row(self, name: str, transaction: str, step: str) -> bool:
        journal = self.journals[name]
        rows = ledger_history(
            Journal(name, journal.entries[len(journal.beginning) : journal.synced])
        )
        return all(row[:2] != (transaction, step) for row in rows)

    def fill(self, name: str) -> None:
        super().fill(name)
        self.journals[name].is_full = True

    def make_room(self, name: str) -> None:
        super().make_room(name)
        self.journals[name].is_full = False

    def _at(self, journal: Journal, point: Point) -> None:
        world = self._world
        world.point(point.value, journal.name)
        if point is Point.SYNC and self._has_disk_error(1):
            if world.rng.between("applied", 0, 1):
                journal.synced = len(journal.entries)
            else:
                del journal.entries[-1]
            world.observe("failed_sync")
            raise StoreError(errno.EIO, "input/output error")


class SqlStores(Stores):
    """Stores in a database, which are read through snapshots."""

    def __init__(self, world: StoreHost) -> None:
        super().__init__(world)
        self._written: list[StoredRecord] = []

    def log_wrote(self, last_record: int) -> None:
        if last_record != self.last_durable:
            self._written = [
                stored for stored in self.whole_log() if stored.sequence <= last_record
            ]
        super().log_wrote(last_record)

    def whole_log(self) -> list[StoredRecord]:
        with closing(LogReader(self._read("log"))) as log:
            return [*self._written, *log.records_after(self.last_durable)]

    def inherit_log(self, records: list[StoredRecord]) -> None:
        self.last_durable = records[-1].sequence if records else 0
        self._written = records

    def read_log(self, owner: LogTables | None = None) -> LogContents:  # noqa: ARG002
        contents = LogContents()
        with closing(self._read("log")) as sql:
            contents.meta.update(sql.meta)
            stored = load_stored(sql, [txn for (txn,) in sql.rows("SELECT txn FROM transactions")])
            bound = bound_to(sql, [other.begun.key for other in stored])
        for other in sorted(stored, key=lambda txn: txn.begun.transaction):
            contents.transactions[other.begun.transaction] = other
        contents.keys = {digest_of_key(key): txn for key, txn in bound.items()}
        return contents

    def log_lookups(self, owner: LogTables | None) -> LogLookups:  # noqa: ARG002
        return SqlLookups(self._read("log"))

    def read_service(self, name: str) -> LedgerReader:
        return self._world.app.by_service[name].reader(self._read(name))

    def history_of(self, name: str, transaction: str | None = None) -> Iterator[StepState]:
        with closing(self.read_service(name)) as reader:
            return iter([row for row in reader.states() if transaction in (None, row.transaction)])

    def late_rollbacks(self, name: str) -> list[str]:
        with closing(self._read(name)) as sql:
            return [txn for txn, _ in late_rollbacks_in(sql)]

    def read_state(self, name: str) -> dict[str, Any]:
        with closing(self._read(name)) as sql:
            return dict(SnapshotState(sql).items())

    def read_records(self) -> list[StoredRecord]:
        with closing(LogReader(self._read("log"))) as log:
            return list(log.records())

    def read_sql(self, name: str) -> StoreSnapshot:
        return self._read(name)

    def damages(self) -> Iterator[str]:
        readers = {name: self.read_service(name) for name in self._world.app.by_service}
        with closing(LogReader(self._read("log"))) as log:
            report = audit_snapshots(self._world.app, log, readers, log)
        for reader in readers.values():
            reader.close()
        return iter([f"{found.check}: {found.text}" for found in report.examples])

    @abstractmethod
    def _read(self, name: str) -> StoreSnapshot:
        """Take a snapshot of a role's store."""
