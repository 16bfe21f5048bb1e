"""The real databases of log and services under the simulator, each on a simulated disk.

Slower than journals, and more precise: the disk loses any part of what was not synced, tears
writes, fills up in the middle of a transaction, and fails at any of SQLite's calls; the product
has to recover from what survives.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from raytx.actors.runtime.store import Store
from raytx.orchestrator.admin.audit import audit_snapshots
from raytx.orchestrator.core.records import (
    Act,
    AppendReply,
    AppendRequest,
    Decided,
    TakeReply,
    TakeRequest,
)
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.sqlite.log_tables import (
    SqliteLogSnapshot,
    SqliteLogTables,
    create_log,
)
from raytx.orchestrator.storage.sqlite.service_tables import (
    SqliteServiceSnapshot,
    SqliteServiceTables,
    create_store,
)
from raytx.orchestrator.storage.tables import StoreFullError
from raytx.orchestrator.testing.disk.simulated_disk import Operation, SimulatedDisk
from raytx.orchestrator.testing.simulation.log_model import Entry, LogModel
from raytx.orchestrator.testing.simulation.process import Crashed
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.store import LogStore

if TYPE_CHECKING:
    from raytx.orchestrator.runtime.participant import LedgerReader, StepState
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster
    from raytx.orchestrator.testing.simulation.journal import Journal
    from raytx.orchestrator.testing.simulation.log import AnyLog
    from raytx.orchestrator.testing.simulation.process import SimulatedProcess
    from raytx.orchestrator.testing.simulation.storage import Stores
    from raytx.orchestrator.testing.simulation.workload import InitialState

PURGE_MAX = 100
# Few pages, so that a schedule has several checkpoints.
WAL_PAGES = 30
# A nearly full disk has at most so much room left.
ROOM_BYTES_MAX = 40_000


@dataclass(frozen=True, slots=True)
class InitialDisks:
    """A state in real databases.

    Attributes:
        disks: of each role, without any process that uses it.
    """

    app: App
    disks: Mapping[str, SimulatedDisk]
    decisions: Mapping[str, Decided] = field(default_factory=dict)
    ended_ms: int = 0

    def stores(self, cluster: SimulatedCluster) -> Stores:
        """Return disks for one cluster that begin with this state."""
        return DiskStores(cluster, self)


def empty_disks(app: App) -> InitialDisks:
    """Return new databases before any transaction."""
    disks = {name: SimulatedDisk(name) for name in ("log", *app.by_service)}
    create_log(_path("log"), disks["log"].files)
    for name in app.by_service:
        create_store(_path(name), name, disks[name].files)
    return InitialDisks(app, disks)


class DiskStores:
    """The databases of one cluster.

    Args:
        cluster: decides about faults and crashes.
        initial: the disks at the beginning.
    """

    log_journal: Journal | None = None

    def __init__(self, cluster: SimulatedCluster, initial: InitialDisks) -> None:
        self.names: Collection[str] = initial.disks.keys()
        self._cluster, self._initial = cluster, initial
        seed = cluster.rng.between("disks", 0, 1 << 30)
        self.disks = {name: disk.fork(f"{name}/{seed}") for name, disk in initial.disks.items()}
        for name, disk in self.disks.items():
            disk.files.wal_pages = WAL_PAGES
            disk.on_point = partial(self._at, name)
        self._log: _DiskLog | None = None

    def open_log(self) -> AnyLog:
        """Open the log's file as its new owner, as its actor does."""
        cluster = self._cluster
        self._log = _DiskLog(
            LogStore(
                SqliteLogTables(_path("log"), cluster.run, files=self.disks["log"].files),
                cluster.run,
                cluster.options.retention_ms,
                clock=self._clock,
            ),
            self.read_log,
        )
        return self._log

    def open_service(self, name: str) -> Store:
        """Open a service's file as its new owner, as its actor does."""
        return Store(
            SqliteServiceTables(_path(name), name, self._cluster.run, files=self.disks[name].files)
        )

    def read_log(self) -> LogModel:
        """Return the contents of the log's file, as a reader beside its owner sees them."""
        reader = LogReader(SqliteLogSnapshot(_path("log"), self.disks["log"].files))
        try:
            return _model_of(reader)
        finally:
            reader.close()

    def read_service(self, name: str) -> LedgerReader:
        """Return a reader of a service's file."""
        return self._cluster.app.by_service[name].reader(
            SqliteServiceSnapshot(_path(name), self.disks[name].files)
        )

    def history_of(self, name: str) -> Iterator[StepState]:  # noqa: ARG002 - the port
        """Yield nothing: a ledger keeps no history."""
        return iter(())

    def has_written(self, name: str) -> bool:
        """Return False: that is not known here."""
        del name
        return False

    def damages(self) -> Iterator[str]:
        """Yield what the product's own audit finds in the files."""
        readers = {name: self.read_service(name) for name in self._cluster.app.by_service}
        log = LogReader(SqliteLogSnapshot(_path("log"), self.disks["log"].files))
        report = audit_snapshots(self._cluster.app, log, readers, log)
        log.close()
        for reader in readers.values():
            reader.close()
        return iter([f"{found.check}: {found.text}" for found in report.examples])

    def close(self) -> None:
        """Kill every process that has a file open."""
        for name, disk in self.disks.items():
            disk.on_point = None
            disk.process_kill(_path(name))

    def snapshot(self) -> InitialState:
        """Return the present state without open transactions, for other clusters to begin with."""
        self.close()
        return replace(
            self._initial,
            disks=self.disks,
            decisions=dict(self._cluster.decisions),
            ended_ms=self._cluster.now_ms,
        )

    def died(self, process: SimulatedProcess) -> None:
        """Handle the death of a process, possibly with a loss of power."""
        cluster, disk = self._cluster, self.disks[process.role]
        if (
            cluster.faulty and cluster.rng.hits("power", cluster.options.power)
        ) or cluster.power_fails:
            disk.power_loss()
        else:
            disk.process_kill(_path(process.role))

    def fill(self, name: str) -> None:
        """Leave little room on a disk."""
        disk = self.disks[name]
        disk.capacity = disk.used + self._cluster.rng.between("room", 0, ROOM_BYTES_MAX)

    def make_room(self, name: str) -> None:
        """Make room on a disk."""
        self.disks[name].capacity = None

    def cannot_write(self, name: str) -> bool:  # noqa: ARG002 - the port
        """Return False: a process finds out by writing."""
        return False

    def _clock(self) -> int:
        return self._cluster.now_ms

    def _at(self, name: str, _path_of: str, operation: Operation) -> None:
        """Let the process crash, or the disk fail, before a change of the disk."""
        cluster = self._cluster
        if cluster.watched:
            try:
                cluster.point(f"before a {operation}", name)
            except Crashed:
                # SQLite must not see `Crashed`: the disk makes its calls fail instead.
                self.disks[name].process_kill(_path(name))
                return
        # `disk_error` is the probability for a whole commit, which has several of these points.
        error = cluster.options.disk_error / 4
        if (
            error
            and cluster.faulty
            and operation in {"sync", "write"}
            and cluster.rng.hits("disk_error", error)
        ):
            self.disks[name].fail(operation, errno.EIO)
            if operation == "sync":
                cluster.coverage.disk_failed()


class _DiskLog:
    """The real log in place of its model; its contents are read again after every change."""

    def __init__(self, store: LogStore, read: Callable[[], LogModel]) -> None:
        self._store, self._read = store, read
        self.model = read()
        self.superseded = False

    def append(self, requests: Sequence[AppendRequest], now_ms: int) -> list[AppendReply]:
        """Append a group; return no replies where the disk is full, so that callers repeat it."""
        try:
            replies = self._store.append(requests, now_ms)
            self._store.purge(now_ms, PURGE_MAX)
        except StoreFullError:
            replies = []
        self.model = self._read()
        return replies

    def take(self, request: TakeRequest, now_ms: int) -> TakeReply:
        """Give partitions to a shard's incarnation; without room for that, the process ends."""
        reply = self._store.take(request, now_ms)
        self.model = self._read()
        return reply

    def pause(self, act: Act, now_ms: int) -> None:
        """Pause or resume; without room for that, the process ends."""
        self._store.pause(act, now_ms)
        self.model = self._read()

    def owner(self, partition: int) -> tuple[int, int, str]:
        """Return shard, epoch and incarnation of a partition."""
        owner = self._store.owner(partition)
        return (-1, 0, "") if owner is None else (owner.shard, owner.epoch, owner.incarnation)


def _model_of(reader: LogReader) -> LogModel:
    model = LogModel()
    model.watermark_ms, model.pauses = reader.watermark_ms, reader.pauses()
    for summary in reader.iterate():
        stored = reader.stored(summary.transaction)
        assert stored is not None
        parked = {one.step: one for one in stored.parked}
        model.transactions[summary.transaction] = Entry(
            stored.begun,
            stored.decided,
            stored.ended_ms,
            parked,
            recoveries=stored.recoveries,
            resolved={one.step: one for one in stored.resolved},
        )
        model.keys[stored.begun.key] = summary.transaction
    return model


def _path(name: str) -> Path:
    return Path("/data/log/log.sqlite") if name == "log" else Path(f"/data/services/{name}.sqlite")
