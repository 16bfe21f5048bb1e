"""Generated workloads in which one of two databases commits last, and also has direct steps.

Each deploy of a migration moves the attribute: to neither database, then to the other, and back.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import override

from raytx import App, RollbackOrder
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation import generated, generated_direct, generated_sql
from simulation.databases.model import with_empty_databases
from simulation.generated import BLOCK, Plan
from simulation.generated_direct import MixedTables

# A failover that loses commits is like a restore, after which raytx is back at once.
FAILOVER_MS = 1


def plan_of(saga: str, number: int) -> Plan:
    plans = generated_direct.plan_of if number // BLOCK % 3 == 0 else generated_sql.plan_of
    return plans(saga, number)


@cache
def app_with_decider(decider: str) -> App:
    tables = [MixedTables("north"), MixedTables("south", "SERIALIZABLE")]
    for service in tables:
        service.commits_last = service.name == decider
    return generated_sql.app_with(tables, plan_of, rollback_order=RollbackOrder.PARALLEL)


class LastWorkload(generated_sql.SqlWorkload):
    def __init__(self, *deciders: str) -> None:
        self._deciders = deciders
        self._releases: dict[int, App] = {}
        Workload.__init__(self, app_with_decider(deciders[0]), "flow")

    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        if not (options.kills or options.database_errors or options.database_faults):
            return options
        if options.restore_after_ms and rng.between("failover", 0, 1):
            options = replace(options, restore_after_ms=FAILOVER_MS)
        return replace(
            options,
            zombies=options.zombies or rng.pick("replaced shards", (0, 0, 1, 2)),
            migrations=options.migrations or rng.pick("moved attribute", (0, 0, 0, 1, 3)),
            handover=rng.between("moved by a handover", 0, 1) == 0,
            cancel=rng.pick("cancels at the end", (options.cancel, 0.3)),
        )

    @override
    def migrated(self, migrations: int) -> App:
        if migrations not in self._releases:
            app = app_with_decider(self._deciders[migrations % len(self._deciders)])
            others = generated.GeneratedWorkload.migrated(self, migrations).services
            self._releases[migrations] = replace(app, services=[*others, *app.databases.values()])
        return self._releases[migrations]

    def simulator(self) -> Simulator:
        return Simulator(self, empty=with_empty_databases(self.app))


@cache
def simulator() -> Simulator:
    return LastWorkload("north", "", "south").simulator()
