"""Crashes and restores of the services' databases, and other programs that lock their rows."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raytx.rpc.transport import service_of_worker
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from simulation.databases.server import (
    Blocked,
    OpenTransaction,
    Prepared,
    RowWait,
    Savepoint,
    Server,
)
from simulation.databases.worker_checks import check_workers
from simulation.databases.workers import SimulatedWorker

_LENGTHS_MS = (0, 30, 400, 3_000)
# The rows that other programs lock. A workload should use these names too.
ROWS = ("r0", "r1", "r2", "r3")
ANOTHER_WRITER = "another writer"


class DatabaseFaults:
    """Plans the faults of `Options.database_faults` and `Options.database_restores`."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._rng = cluster.rng
        options = cluster.options
        self._servers = list(cluster.databases.values())
        self._backups = {one: [one.contents.copy()] for one in self._servers}
        self._restores_left = options.database_restores
        self._with_tombstones: set[Server] = set()
        cluster.plan_faults("database fault", options.database_faults, self._strike)
        if cluster.worker_roles:
            cluster.final_checks.append(partial(check_workers, cluster))
        for server in self._servers:
            server.observers.append(self._changed)
            if options.database_faults and self._rng.hits("early program", 0.3):
                self._run_program(server)
            if options.database_faults and self._rng.hits(ANOTHER_WRITER, 0.3):
                self._write(server, self._rng.pick("writes every", (100, 500)))

    def _write(self, server: Server, every_ms: int) -> None:
        """Keep rewriting a row with its own value, which only a snapshot notices."""
        if server.holder_of(ROWS[0]) is None:
            server.note_change(ROWS[:1])
        again = partial(self._write, server, every_ms)
        self._cluster.after(every_ms, None, partial(self._cluster.while_faulty, again))

    def _changed(self, server: Server, event: str, _prepared: Prepared) -> None:
        """Aim faults at the moments after a vote has been made or finished."""
        cluster = self._cluster
        self._backups[server].append(server.contents.copy())
        if event == "forbid":
            self._with_tombstones.add(server)
        if cluster.faulty and self._restores_left and self._rng.hits("database restore", 0.3):
            self._restores_left -= 1
            self._soon(partial(self._restore, server))
        elif cluster.faulty and self._rng.hits("at a vote", cluster.options.database_faults / 30):
            self._soon(self._strike)
        chance = cluster.options.database_faults / 10 if cluster.worker_roles else 0.0
        if cluster.faulty and self._rng.hits("worker at a vote", chance):
            self._soon(partial(self._strike_worker, server))

    def _soon(self, fault: Callable[[], None]) -> None:
        delay_ms = self._rng.pick("database fault after", (0, 2, 30, 300))
        self._cluster.after(delay_ms, None, partial(self._cluster.while_faulty, fault))

    def _strike(self) -> None:
        faults = [self._crash, self._end_sessions, self._run_program]
        if self._cluster.worker_roles:
            faults += [self._strike_worker] * 3
        self._rng.pick("which database fault", faults)(self._rng.pick("database", self._servers))

    def _strike_worker(self, server: Server) -> None:
        """Harm a worker, or all of a service's workers, for less or more than the ping's limit."""
        cluster = self._cluster
        rng = self._rng
        roles = [role for role in cluster.worker_roles if service_of_worker(role) == server.name]
        fault = rng.pick("worker fault", ("kill", "freeze", "deaf", "mute", "no database"))
        for_ms = rng.pick("worker fault for", (30, 3_000, 8_000))
        for role in rng.pick("which workers", (roles[:1], roles[-1:], roles)):
            worker = cluster.roles.get(role)
            if not isinstance(worker, SimulatedWorker):
                continue
            cluster.note("worker fault", f"{worker} {fault}, {for_ms} ms")
            if fault == "kill":
                cluster.crash(worker)
            elif fault == "freeze":
                cluster.freeze(worker, for_ms)
            elif fault != "no database":
                cut = (server.name, role) if fault == "deaf" else (role, server.name)
                cluster.cuts.add(cut)
                cluster.after(for_ms, None, partial(cluster.cuts.discard, cut))
            elif worker.database is not None:
                worker.database.cut_until_ms = cluster.now_ms + for_ms

    def _crash(self, server: Server) -> None:
        self._cluster.note("database crashes", server.name)
        server.crash(self._cluster.now_ms + self._length_ms())

    def _restore(self, server: Server) -> None:
        backups = self._backups[server]
        del backups[self._rng.between("database backup", 1, len(backups)) :]
        self._crash(server)
        self._cluster.note("database is restored", server.name)
        server.restore(backups[-1])
        if server in self._with_tombstones:
            self._end_replaced_shards()

    def _end_replaced_shards(self) -> None:
        """The restore may have lost the rows that kept these shards from committing."""
        for role, zombie in list(self._cluster.zombies.items()):
            if role.startswith("shard-"):
                self._cluster.crash(zombie)

    def _end_sessions(self, server: Server) -> None:
        self._cluster.note("database ends its sessions", server.name)
        for one in list(server.open):
            server.terminate(one)

    def _run_program(self, server: Server) -> None:
        """Lock two rows in turn, with no timeout, so that a deadlock may run through them."""
        # Two such programs could block each other for ever.
        if any(isinstance(one.name, str) for one in server.open):
            return
        db = server.begin(f"another program (since {self._cluster.now_ms} ms)")
        db.savepoints.append(Savepoint())
        self._cluster.note("database is used", f"{server.name} by {db.name}")
        self._lock(db, self._rng.shuffled("foreign rows", ROWS[:2]))

    def _lock(self, db: OpenTransaction, rows: list[str]) -> None:
        def retry() -> None:
            if db.wait and db.wait.retry is retry:
                self._lock(db, rows)

        if not rows or db not in db.server.open:
            db.server.end(db)
            return
        try:
            db.lock(rows[0])
        except Blocked:
            db.wait = RowWait(rows[0], retry, partial(db.server.end, db))
            return
        # Half of the programs are other deployments, whose votes survive a crash.
        db.is_detached = len(rows) == 1 and self._rng.pick("votes", (False, True))
        db.wait = None
        self._cluster.after(self._length_ms(), None, partial(self._lock, db, rows[1:]))

    def _length_ms(self) -> int:
        return self._rng.pick("database fault for", _LENGTHS_MS)
