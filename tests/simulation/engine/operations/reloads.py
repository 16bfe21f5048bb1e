"""Deploys by a reload, and deploys a fix if a service cannot migrate its state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, override

from raytx.application.app import App
from raytx.deploy.check.migration_check import applied_migrations
from raytx.deploy.reloads.handover import deploy_or_return
from raytx.testing.disk.device import Crashed
from raytx.testing.simulation.callers.deploys import POLL_MS, Deploys, SimulatedRelease
from raytx.testing.simulation.layers import layer
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.wire.runs import of_start
from simulation.engine.layered import SimulatedCluster, Workload
from simulation.engine.observers.situations import Situation
from simulation.engine.operations.handover import SimulatedHandover, kill_other_runs, refusals
from simulation.engine.operations.releases import PlannedMigrationError, migrations_of, with_flaw
from simulation.engine.operations.supervisor import SimulatedSupervisor
from simulation.engine.place import SimulatedPlace

# How long the actors of two runs may outlive a killed supervisor, before its successor cleans up.
SUCCESSOR_MS = (100, 3_000, 12_000)


@layer
class Reloads(Deploys):
    _cluster: SimulatedCluster
    _workload: Workload

    @override
    def faults(self) -> list[tuple[str, int, Callable[[Any], None]]]:
        count = self._cluster.options.migrations
        return [*super().faults(), ("migration", count, lambda _: self._plan(self._next_migration))]

    def _next_migration(self) -> SimulatedRelease:
        cluster = self._cluster
        cluster.migrations += 1
        cluster.note("migration", f"number {cluster.migrations}")
        return SimulatedRelease(self._migrated(cluster.options.bad_migration), cluster.bad_release)

    @override
    def _install(self, release: SimulatedRelease) -> None:
        if self._cluster.options.handover:
            self._reload(self._allowed(release))
        else:
            super()._install(release)

    @override
    def _watch(self) -> None:
        """Wait until every service has migrated its state, or one of them has refused to."""
        cluster = self._cluster
        kill_other_runs(cluster)
        if not cluster.migrations or all(map(cluster.is_serving, cluster.app.by_service)):
            super()._watch()
        elif refused := refusals(cluster):
            self._check_unmigrated(refused)
            cluster.reach(Situation.MIGRATION_FIXED)
            self._install(SimulatedRelease(self._migrated(""), cluster.bad_release))
        else:
            cluster.after(POLL_MS, None, self._watch)

    def _migrated(self, flaw: str) -> App:
        first = self._workload.app
        later = self._workload.migrated(self._cluster.migrations)
        names = [name for name in later.by_service if migrations_of(later, name)]
        if not flaw or not names:
            return with_flaw(first, later)
        return with_flaw(first, later, self._cluster.rng.pick("flawed service", names), flaw)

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

    def _check_unmigrated(self, refused: dict[str, str]) -> None:
        """Check that a failed migration is not recorded, so that the fixed one will run."""
        cluster = self._cluster
        applied = applied_migrations(SimulatedPlace(cluster.stores))
        for name, why in refused.items():
            is_recorded = len(applied.get(name, ())) >= len(migrations_of(cluster.app, name))
            if is_recorded and PlannedMigrationError.__name__ in why:
                cluster.violation(Guarantee.INTACT, f"{name} records a migration that has failed")
