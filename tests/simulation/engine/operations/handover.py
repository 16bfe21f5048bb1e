"""The production `Handover` on simulated actors, with checks of what it promises."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import override

from raytx.deploy.record import POLL_S, START_S_MAX
from raytx.deploy.reloads.handover import LEASE_MS, SHARD_S_MAX, Handover
from raytx.errors import ErrorCode, RaytxError, config_error
from raytx.rpc.transport import service_actor
from raytx.storage.place import Definitions
from raytx.testing.simulation.callers.deploys import SimulatedRelease, follow
from raytx.testing.simulation.clusters.cluster import RESTART_MS
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.process import SimulatedProcess
from raytx.wire.records import StoredTransaction
from raytx.wire.runs import of_reload
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.situations import Situation
from simulation.engine.operations.releases import ON_SOME_ENTRIES, PlannedMigrationError
from simulation.engine.operations.supervisor import SimulatedCheck, SimulatedSupervisor
from simulation.engine.place import SimulatedPlace

# The probability that the supervisor stalls between its last check and the switch.
LATE_SWITCH = 0.05


def refusals(cluster: SimulatedCluster) -> dict[str, str]:
    """Return the reason of each service that refuses to serve."""
    actors = {
        name: cluster.roles[name].actor for name in cluster.app.by_service if name in cluster.roles
    }
    return {name: actor._detail for name, actor in actors.items() if actor._state == "refused"}


def kill_other_runs(cluster: SimulatedCluster) -> None:
    cluster.switching_run = ""
    for process in list(cluster.processes.values()):
        if process.run != cluster.run and process.role not in ("log", "client"):
            cluster.crash(process, "removed")


class SimulatedHandover(Handover[SimulatedCheck]):
    """One attempt to deploy a release."""

    def __init__(self, supervisor: SimulatedSupervisor, release: SimulatedRelease) -> None:
        cluster = supervisor.cluster
        self._cluster = cluster
        self._supervisor = supervisor
        super().__init__(SimulatedPlace(cluster.stores), supervisor)
        self._old = SimulatedRelease(cluster.app, cluster.bad_release)
        self._new = release
        self._old_run = cluster.run
        self._new_run = of_reload(cluster.run, str(len(cluster.trace)))
        self._roles = [*cluster.app.by_service, *cluster.worker_roles, *cluster.shard_roles]
        self._standbys: dict[str, SimulatedProcess] = {}

    def attempt(self) -> str:
        """Run the handover, and return what went wrong, or ""."""
        self._cluster.note("handover", "begins")
        try:
            self.run()
        except RaytxError as error:
            if not self._has_switched():
                self._cluster.reach(Situation.HANDOVER_REFUSED)
                self._check_released()
            return error.message
        self._check_released()
        return ""

    @override
    def _go_on(self) -> None:
        self._supervisor.check_alive()

    @override
    def _open_check(self, progress: Callable[[str], None]) -> SimulatedCheck:
        return SimulatedCheck(self._supervisor, self._old, self._new, progress)

    @override
    def _import_app(self, checker: SimulatedCheck) -> Definitions:
        return checker.definitions

    @override
    def _create_standbys(self) -> None:
        for role in self._roles:
            self._standbys[role] = self._cluster.start_standby(role, self._new_run, *self._new)

    @override
    def _await_standbys(self) -> None:
        self._supervisor.step()
        for process in self._standbys.values():
            if process.alive and process.actor._state != "standby":
                self._cluster.violation(Guarantee.FENCED, f"{process} starts before the handover")

    @override
    def _freeze_old_shards(self, payload: bytes) -> None:
        self._supervisor.ask(self._shards_of(self._old_run), SHARD_S_MAX, "freeze", payload)

    @override
    def _freeze_new_shards(self, payload: bytes) -> None:
        self._supervisor.ask(self._shards_of(self._new_run), SHARD_S_MAX, "freeze", payload)

    def _shards_of(self, run: str) -> list[SimulatedProcess]:
        alive = (
            process for process in self._cluster.processes.values() if not process.is_superseded
        )
        return [
            process for process in alive if process.run == run and process.role.startswith("shard-")
        ]

    @override
    def _try_freeze_log(self, lease_ms: int, timeout_s: float) -> bytes | None:
        if (log := self._cluster.log) is None:
            return None
        if not lease_ms:
            self._cluster.reach(Situation.HANDOVER_REPEATED)
        return next(iter(self._supervisor.ask([log], timeout_s, "freeze", lease_ms)), None)

    @override
    def _release_log(self) -> None:
        self._supervisor.ask(self._current(["log"]), 0, "freeze", 0)

    @override
    def _announce_switch(self, *, is_switching: bool) -> None:
        self._supervisor.check_alive()
        self._cluster.switching_run = self._old_run if is_switching else ""

    @override
    def _switch(self) -> None:
        cluster = self._cluster
        if cluster.faulty and cluster.rng.hits("switch outlasts the lease", LATE_SWITCH):
            self._supervisor.sleep(LEASE_MS / 1_000 + 1)
        self._supervisor.step()
        cluster.note("handover", "switches")
        if (log := cluster.served_log()) and log.held():
            cluster.reach(Situation.HANDOVER)
        if cluster.log is not None:
            cluster.log.sealed_runs.add(self._old_run)
        self._check_fits()
        cluster.app, cluster.bad_release = self._new
        cluster.replace_run(self._new_run, self._standbys)
        cluster.plan(cluster.rng.between("follow", 1, max(RESTART_MS)), partial(follow, cluster))
        self._supervisor.step()

    @override
    def _has_switched(self) -> bool:
        return self._cluster.run != self._old_run

    @override
    def _kill_old_actors(self) -> None:
        # Ray kills in the background, so the two runs can overlap.
        cluster = self._cluster
        for process in cluster.replaced_runs[self._old_run].values():
            delay_ms = cluster.rng.pick("old actor's end", (0, 0, 5, 100))
            cluster.after(delay_ms, None, partial(cluster.crash, process, "removed"))

    @override
    def _wake_standbys(self, polled: Callable[[Collection[str]], None]) -> None:
        cluster = self._cluster
        supervisor = self._supervisor
        waiting = self._roles
        supervisor.ask(self._current(waiting), 0, "read_record")
        until_s = supervisor.monotonic_s() + START_S_MAX
        while waiting:
            supervisor.sleep(POLL_S)
            for name, why in refusals(cluster).items():
                self._check_unforeseeable(name, why)
                cluster.reach(Situation.MIGRATION_FAILS)
                raise config_error(why)
            if supervisor.monotonic_s() > until_s:
                cluster.violation(Guarantee.LIVE, f"{waiting} do not serve after a reload")
            waiting = [role for role in waiting if not cluster.is_serving(role)]
            polled(
                [role if role in cluster.shard_roles else service_actor(role) for role in waiting]
            )

    @override
    def _kill_other_runs(self) -> None:
        self._supervisor.check_alive()
        kill_other_runs(self._cluster)

    def _current(self, roles: Iterable[str]) -> list[SimulatedProcess]:
        return [self._cluster.roles[role] for role in roles if role in self._cluster.roles]

    def _check_fits(self) -> None:
        """Check, without the deploy check's help, that the release breaks no open flow."""
        if self._old.defect:
            return
        for txn, stored in self._cluster.stores.read_log().held().items():
            if _is_broken_by(self._new.defect, stored):
                text = f"a reload is accepted, although the flow of {txn} is {self._new.defect}"
                self._cluster.violation(Guarantee.INTACT, text)

    def _check_unforeseeable(self, service: str, why: str) -> None:
        """Check that the trial saw every entry of a service whose changes all pass the log."""
        is_in_the_data = f"{PlannedMigrationError.__name__}: {ON_SOME_ENTRIES}" in why
        if is_in_the_data and service in self._cluster.app.serializable:
            text = f"a migration has passed its trial, but fails on the same data: {why}"
            self._cluster.violation(Guarantee.INTACT, text)

    def _check_released(self) -> None:
        """Check that nobody has to wait for a lease after the handover has ended."""
        cluster = self._cluster
        self._supervisor.sleep(POLL_S)
        # The new shards may have used a zombie that has taken the store from the current log.
        is_used = cluster.is_serving("log") and cluster.log.owns_store
        roles = ["log", *cluster.shard_roles] if is_used else cluster.shard_roles
        for process in self._current(roles):
            gate = process.actor._appends if process.role == "log" else process.actor._submits._gate
            # A process that was stopped gets its calls late, and in any order.
            if gate.is_closed and not process.frozen and not process.continued_ms:
                cluster.violation(Guarantee.EFFICIENT, f"{process} holds requests after a handover")


def _is_broken_by(defect: str, stored: StoredTransaction) -> bool:
    if not defect or not stored.begun.is_flow or stored.flow is None:
        return False
    if stored.begun.is_batch:
        # No release of the app lacks or changes this flow.
        return False
    if defect == "missing":
        return True
    # The first stage of a delayed flow is its delay, for which the function has not run.
    delays = 1 if stored.begun.start_ms > 0 else 0
    has_run = len(stored.flow.stages) > delays
    is_broken = any(parked.code == ErrorCode.REPLAY for parked in stored.parked)
    return has_run and stored.decided is None and not is_broken
