"""Deploys releases during a schedule, by a reload or by a stop and a start."""

from __future__ import annotations

from functools import partial

from raytx.deploy.check.migration_check import applied_migrations
from raytx.deploy.reloads.handover import deploy_or_return
from raytx.orchestrator.application.app import App
from raytx.orchestrator.wire.runs import of_start
from raytx.testing.disk.device import Crashed
from raytx.testing.simulation.clusters.cluster import BOOT_MS, RESTART_MS, SimulatedCluster
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.observers.situations import Situation
from raytx.testing.simulation.operations.handover import (
    SimulatedHandover,
    follow,
    kill_other_runs,
    refusals,
)
from raytx.testing.simulation.operations.releases import (
    PlannedMigrationError,
    SimulatedRelease,
    migrations_of,
    with_flaw,
)
from raytx.testing.simulation.operations.supervisor import SimulatedSupervisor
from raytx.testing.simulation.stores.place import SimulatedPlace
from raytx.testing.simulation.workload import Workload

POLL_MS = 200
# How long the actors of two runs may outlive a killed supervisor, before its successor cleans up.
SUCCESSOR_MS = (100, 3_000, 12_000)


def restart_all(cluster: SimulatedCluster, *, spared: str = "") -> None:
    """Kill every role except `spared` at once, and restart the deployment as a new run."""
    cluster.run = f"run-{cluster.now_ms}"
    if cluster.options.reshard and cluster.rng.planned("reshard"):
        cluster.shards = cluster.rng.between("shards", 1, 3)
        cluster.note("reshard", f"to {cluster.shards}")
    cluster.coverage.everything_dies()
    for process in list(cluster.processes.values()):
        if process.role != spared:
            cluster.crash(process)
    for role in cluster.shard_roles:
        start = partial(cluster.start_missing, role)
        cluster.after(cluster.rng.between("restart", *RESTART_MS), None, start)


class Deploys:
    """Runs one deploy at a time, and deploys a fix if a service cannot migrate its state."""

    def __init__(self, cluster: SimulatedCluster, workload: Workload) -> None:
        self._cluster = cluster
        self._workload = workload
        self._is_busy = False

    def deploy(self, *, migrates: bool = False, defect: str = "") -> None:
        """Deploy the app again, possibly with a further migration or with a defect in its flows."""
        self._cluster.planned += 1
        self._cluster.after(0, None, partial(self._begin, migrates=migrates, defect=defect))

    def _begin(self, *, migrates: bool, defect: str) -> None:
        cluster = self._cluster
        if self._is_busy:
            cluster.after(POLL_MS, None, partial(self._begin, migrates=migrates, defect=defect))
            return
        app = cluster.app
        self._is_busy = True
        if migrates:
            cluster.migrations += 1
            cluster.note("migration", f"number {cluster.migrations}")
            app = self._migrated(cluster.options.bad_migration)
        self._install(SimulatedRelease(app, defect or cluster.bad_release))

    def _migrated(self, flaw: str) -> App:
        first = self._workload.app
        later = self._workload.migrated(self._cluster.migrations)
        names = [name for name in later.by_service if migrations_of(later, name)]
        if not flaw or not names:
            return with_flaw(first, later)
        return with_flaw(first, later, self._cluster.rng.pick("flawed service", names), flaw)

    def _install(self, release: SimulatedRelease) -> None:
        cluster = self._cluster
        if cluster.options.handover:
            self._reload(self._allowed(release))
            return
        drain_ms = cluster.rng.pick("drain", (1, 50, 1_000))
        cluster.note("stop", f"drains for {drain_ms} ms")
        cluster.plan(0, lambda: cluster.client.drain(drain_ms))
        cluster.after(drain_ms, None, partial(self._restart, release))

    def _allowed(self, release: SimulatedRelease) -> SimulatedRelease:
        """Drop the defect once the schedule has passed the time at which it reverts defects."""
        is_in_time = self._cluster.now_ms < BOOT_MS + self._cluster.options.phase_ms
        return release if is_in_time else SimulatedRelease(release.app)

    def _restart(self, release: SimulatedRelease) -> None:
        """Start a release without a check, to stand for the mistakes that the check cannot see."""
        cluster = self._cluster
        cluster.app, cluster.bad_release = self._allowed(release)
        restart_all(cluster, spared="client")
        cluster.plan(cluster.rng.between("follow", *RESTART_MS), partial(follow, cluster))
        self._watch()

    def _reload(self, release: SimulatedRelease) -> None:
        cluster = self._cluster
        supervisor = SimulatedSupervisor(self._cluster)
        old = SimulatedRelease(cluster.app, cluster.bad_release)
        run = cluster.run
        try:
            result = deploy_or_return(
                lambda: SimulatedHandover(supervisor, release).attempt(),
                lambda: SimulatedHandover(supervisor, old).attempt(),
                lambda: cluster.run,
            )
        except Crashed:
            cluster.note("killed", "the supervisor")
            if of_start(cluster.run) == of_start(run):
                is_old = cluster.run == run
                cluster.reach(
                    Situation.KILLED_BEFORE_SWITCH if is_old else Situation.KILLED_AFTER_SWITCH
                )
            cluster.after(cluster.rng.pick("next supervisor", SUCCESSOR_MS), None, self._watch)
            return
        cluster.note("reloaded", result.problem.partition(":")[0] or "the new code is running")
        if "is running again" in result.problem and (refused := refusals(cluster)):
            text = f"a reload reports that the old code is running again, but it is not: {refused}"
            cluster.violation(Guarantee.KEPT, text)
        cluster.after(cluster.rng.pick("operator's look", (0, 1_500)), None, self._watch)

    def _watch(self) -> None:
        """Wait until every service has migrated its state, or one of them has refused to."""
        cluster = self._cluster
        kill_other_runs(cluster)
        if not cluster.migrations or all(map(cluster.is_serving, cluster.app.by_service)):
            self._is_busy = False
            cluster.planned -= 1
        elif refused := refusals(cluster):
            self._check_unmigrated(refused)
            cluster.reach(Situation.MIGRATION_FIXED)
            self._install(SimulatedRelease(self._migrated(""), cluster.bad_release))
        else:
            cluster.after(POLL_MS, None, self._watch)

    def _check_unmigrated(self, refused: dict[str, str]) -> None:
        """Check that a failed migration is not recorded, so that the fixed one will run."""
        cluster = self._cluster
        applied = applied_migrations(SimulatedPlace(cluster.stores))
        for name, why in refused.items():
            is_recorded = len(applied.get(name, ())) >= len(migrations_of(cluster.app, name))
            if is_recorded and PlannedMigrationError.__name__ in why:
                cluster.violation(Guarantee.INTACT, f"{name} records a migration that has failed")
