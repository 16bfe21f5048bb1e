"""The real databases of log and services under the simulator, each on a simulated disk.

These databases are slower than journals, but more realistic. The disk loses any part of the
unsynced data, tears writes, fills up in the middle of a transaction, and fails at any of SQLite's
calls. The product has to recover from the data that survives.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from raytx.application.app import App
from raytx.storage.memory.log_tables import LogContents
from raytx.storage.sqlite.disk_failure import complete_copy_path, replace_failed
from raytx.storage.sqlite.readers import SqliteLogSnapshot, SqliteServiceSnapshot
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.storage.sqlite.tables import SqliteLogTables, SqliteServiceTables
from raytx.storage.tables import LogTables, ServiceTables, StoreSnapshot
from raytx.testing.disk.device import Crashed, Operation
from raytx.testing.disk.simulated_disk import SimulatedDisk
from raytx.testing.simulation.stores.storage import InitialState, SqlStores, StoreHost, Stores

# Keep the write-ahead log short, so that a schedule has several checkpoints.
WAL_PAGES = 30
# A nearly full disk has at most this much space left.
ROOM_BYTES_MAX = 40_000


def empty_disks(app: App) -> InitialState:
    disks = {name: SimulatedDisk(name) for name in ("log", *app.by_service)}
    create_log(_path("log"), disks["log"].files)
    for name in app.by_service:
        create_store(_path(name), name, disks[name].files)
    return InitialState(app, partial(DiskStores, disks))


class DiskStores(SqlStores):
    """The databases of one cluster."""

    # An owner of the log and its contents, until the log's disk changes.
    _last_read: tuple[LogTables, LogContents] | None = None

    def __init__(self, disks: Mapping[str, SimulatedDisk], world: StoreHost) -> None:
        super().__init__(world)
        seed = world.rng.between("disks", 0, 1 << 30)
        self.disks = {name: disk.fork(f"{name}/{seed}") for name, disk in disks.items()}
        for name, disk in self.disks.items():
            disk.files.wal_pages = WAL_PAGES
            disk.on_point = partial(self._at, name)

    def open_log(self) -> LogTables:
        return SqliteLogTables(_path("log"), self._world.run, files=self.disks["log"].files)

    def open_service(self, name: str) -> ServiceTables:
        return SqliteServiceTables(_path(name), name, self._world.run, files=self.disks[name].files)

    def read_log(self, owner: LogTables | None = None) -> LogContents:
        """Read only once for an owner's jobs that write nothing, which are the majority."""
        if owner is None:
            return super().read_log()
        if self._last_read is None or self._last_read[0] is not owner:
            self._last_read = owner, super().read_log()
        _, log = self._last_read
        return log

    def close(self) -> None:
        for name, disk in self.disks.items():
            disk.on_point = None
            disk.process_kill(_path(name))

    def save(self) -> Callable[[StoreHost], Stores]:
        return partial(DiskStores, {name: _copy(disk) for name, disk in self.disks.items()})

    def died(self, role: str) -> None:
        self._last_read = None
        if self._loses_power() or self._world.power_fails:
            self.disks[role].power_loss()
        else:
            self.disks[role].process_kill(_path(role))

    def fill(self, name: str) -> None:
        """Fill the disk almost completely. A process notices the lack of space when it writes."""
        disk = self.disks[name]
        disk.capacity = disk.used + self._world.rng.between("room", 0, ROOM_BYTES_MAX)

    def make_room(self, name: str) -> None:
        self.disks[name].capacity = None

    def _read(self, name: str) -> StoreSnapshot:
        kind = SqliteLogSnapshot if name == "log" else SqliteServiceSnapshot
        disk = self.disks[name]
        if disk.files.identity(complete_copy_path(_path(name))):
            # The checks cannot wait for the next owner, so finish the replacement on a fork.
            disk = _copy(disk)
            replace_failed(disk.files, _path(name))
        return kind(_path(name), disk.files)

    def _at(self, name: str, _path_of: str, operation: Operation) -> None:
        """Possibly crash the process or fail the disk, just before the disk is changed."""
        if name == "log":
            self._last_read = None
        try:
            self._world.point(f"before a {operation}", name)
        except Crashed:
            # Do not let `Crashed` propagate into SQLite. Kill the process instead, so that SQLite's
            # further calls to the disk fail.
            self.disks[name].process_kill(_path(name))
            return
        if operation in {"sync", "write"} and self._has_disk_error(points_per_commit=4):
            self.disks[name].fail(operation, errno.EIO)
            if operation == "sync":
                self._world.observe("failed_sync")


def _copy(disk: SimulatedDisk) -> SimulatedDisk:
    """Copy the files to a disk that has room."""
    copy = disk.fork(0)
    copy.capacity = None
    return copy


def _path(name: str) -> Path:
    return Path("/data/log/log.sqlite") if name == "log" else Path(f"/data/services/{name}.sqlite")
