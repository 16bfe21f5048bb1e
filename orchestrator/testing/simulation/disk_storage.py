"""The real databases of log and services under the simulator, each on a simulated disk.

Slower than journals, and more precise: the disk loses any part of what was not synced, tears
writes, fills up in the middle of a transaction, and fails at any of SQLite's calls; the product
has to recover from what survives.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from raytx.orchestrator.core.records import Decided
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.sqlite.readers import SqliteLogSnapshot, SqliteServiceSnapshot
from raytx.orchestrator.storage.sqlite.schema import create_log, create_store
from raytx.orchestrator.storage.sqlite.tables import SqliteLogTables, SqliteServiceTables
from raytx.orchestrator.storage.tables import LogTables, ServiceTables, Snapshot
from raytx.orchestrator.testing.disk.device import Operation
from raytx.orchestrator.testing.disk.simulated_disk import SimulatedDisk
from raytx.orchestrator.testing.simulation.storage import InitialState, SqlStores, Stores
from raytx.orchestrator.testing.simulation.world import Crashed, World

# Few pages, so that a schedule has several checkpoints.
WAL_PAGES = 30
# A nearly full disk has at most so much room left.
ROOM_BYTES_MAX = 40_000


@dataclass(frozen=True, slots=True)
class InitialDisks:
    """A state in real databases."""

    app: App
    disks: Mapping[str, SimulatedDisk]
    decisions: Mapping[str, Decided] = field(default_factory=dict)
    ended_ms: int = 0

    def stores(self, world: World) -> Stores:
        return DiskStores(world, self)


def empty_disks(app: App) -> InitialDisks:
    disks = {name: SimulatedDisk(name) for name in ("log", *app.by_service)}
    create_log(_path("log"), disks["log"].files)
    for name in app.by_service:
        create_store(_path(name), name, disks[name].files)
    return InitialDisks(app, disks)


class DiskStores(SqlStores):
    """The databases of one cluster."""

    def __init__(self, world: World, initial: InitialDisks) -> None:
        super().__init__(world)
        self._initial = initial
        seed = world.rng.between("disks", 0, 1 << 30)
        self.disks = {name: disk.fork(f"{name}/{seed}") for name, disk in initial.disks.items()}
        for name, disk in self.disks.items():
            disk.files.wal_pages = WAL_PAGES
            disk.on_point = partial(self._at, name)

    def open_log(self) -> LogTables:
        """Open the log's file as its new owner, as its actor does."""
        return SqliteLogTables(_path("log"), self._world.run, files=self.disks["log"].files)

    def open_service(self, name: str) -> ServiceTables:
        """Open a service's file as its new owner, as its actor does."""
        return SqliteServiceTables(_path(name), name, self._world.run, files=self.disks[name].files)

    def close(self) -> None:
        for name, disk in self.disks.items():
            disk.on_point = None
            disk.process_kill(_path(name))

    def snapshot(self) -> InitialState:
        """Return the present state without open transactions, for other clusters to begin with."""
        return replace(
            self._initial,
            disks=self.disks,
            decisions=dict(self._world.decisions),
            ended_ms=self._world.now_ms,
        )

    def died(self, role: str) -> None:
        """Handle the death of a process, possibly with a loss of power."""
        world, disk = self._world, self.disks[role]
        if (world.faulty and world.rng.hits("power", world.options.power)) or world.power_fails:
            disk.power_loss()
        else:
            disk.process_kill(_path(role))

    def fill(self, name: str) -> None:
        disk = self.disks[name]
        disk.capacity = disk.used + self._world.rng.between("room", 0, ROOM_BYTES_MAX)

    def make_room(self, name: str) -> None:
        self.disks[name].capacity = None

    def cannot_write(self, name: str) -> bool:  # noqa: ARG002 - the port
        """Return False: a process finds out by writing."""
        return False

    def _read(self, name: str) -> Snapshot:
        kind = SqliteLogSnapshot if name == "log" else SqliteServiceSnapshot
        return kind(_path(name), self.disks[name].files)

    def _at(self, name: str, _path_of: str, operation: Operation) -> None:
        """Let the process crash, or the disk fail, before a change of the disk."""
        world = self._world
        if world.watched:
            try:
                world.point(f"before a {operation}", name)
            except Crashed:
                # SQLite must not see `Crashed`: the disk makes its calls fail instead.
                self.disks[name].process_kill(_path(name))
                return
        # `disk_error` is the probability for a whole commit, which has several of these points.
        error = world.options.disk_error / 4
        if (
            error
            and world.faulty
            and operation in {"sync", "write"}
            and world.rng.hits("disk_error", error)
        ):
            self.disks[name].fail(operation, errno.EIO)
            if operation == "sync":
                world.coverage.disk_failed()


def _path(name: str) -> Path:
    return Path("/data/log/log.sqlite") if name == "log" else Path(f"/data/services/{name}.sqlite")
