"""What the simulator reads of stores in SQLite or PostgreSQL."""

# ruff: noqa: ARG002 - `Stores` explains the methods and their arguments

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator
from contextlib import closing
from typing import TYPE_CHECKING

from raytx.orchestrator.admin.audit import audit_snapshots
from raytx.orchestrator.storage.log_rows import digest_of_key, load_stored
from raytx.orchestrator.storage.memory.log_tables import LogContents
from raytx.orchestrator.transaction_log.reader import LogReader

if TYPE_CHECKING:
    from raytx.orchestrator.runtime.participant import LedgerReader, StepState
    from raytx.orchestrator.storage.memory.journal import Journal
    from raytx.orchestrator.storage.tables import LogTables, Snapshot
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster


class SqlStores(ABC):
    """The part of `Stores` that reads, through snapshots."""

    log_journal: Journal | None = None

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.names: Collection[str] = ("log", *cluster.app.by_service)
        self._cluster = cluster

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
        return self._cluster.app.by_service[name].reader(self._read(name))

    def history_of(self, name: str) -> Iterator[StepState]:
        """Yield nothing: a ledger keeps no history."""
        return iter(())

    def has_written(self, name: str) -> bool:
        """Return False: that is not known here."""
        return False

    def damages(self) -> Iterator[str]:
        """Yield what the product's own audit finds."""
        readers = {name: self.read_service(name) for name in self._cluster.app.by_service}
        with closing(LogReader(self._read("log"))) as log:
            report = audit_snapshots(self._cluster.app, log, readers, log)
        for reader in readers.values():
            reader.close()
        return iter([f"{found.check}: {found.text}" for found in report.examples])

    @abstractmethod
    def _read(self, name: str) -> Snapshot:
        """Take a snapshot of a role's store."""
