"""Checkouts that insert an order, charge for its id, and then change one of a few rows.

The shop runs at SERIALIZABLE, so every lost conflict replaces a charge. Renewals do the same
without a caller. Few generated flows have this shape, and none of them come in such crowds.
"""

from dataclasses import replace
from functools import cache, partial
from typing import cast, override

from raytx import App, DatabaseService, Flow, Tx
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.fault_options import OVERTIME_MS
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.wire.records import Decision
from simulation.databases.faults import ANOTHER_WRITER, ROWS
from simulation.databases.model import Model, with_empty_databases
from simulation.engine.layered import SimulatedCluster
from simulation.engine.operations.payments import Payments, request_of
from simulation.generated import BLOCK, Input
from simulation.generated_sql import Tables
from simulation.programs import Carrier, Op, Program

PLANS = (
    *((), (), ("renewals",), ("two kinds",), ("two rows", "renewals")),
    *(("two kinds", "renewals"), ("locks first", "renewals"), ("two databases",)),
)
TROUBLES = (
    *[{}] * 6,
    *({"database_faults": 3}, {"database_faults": 1}, {"database_errors": 0.03}),
    *({"crash": 0.002}, {"kills": 2}, {"lose": 0.05, "double": 0.1}, {"hang": 0.05}),
)
CHARGES_MAX = 5


class Shop(Tables):
    transact_other = Tables.transact_run


def plan_of(_flow: str, number: int) -> tuple[str, ...]:
    """All checkouts of a schedule have the same features."""
    return PLANS[number // BLOCK % len(PLANS)]


async def checkout(tx: Tx, data: Input) -> None:
    if "renewals" in plan_of("checkout", data.number) and data.number % 3:
        tx.start("renewal", data, key=f"renewal/{tx.transaction}")
    else:
        await renewal(tx, data)


async def renewal(tx: Tx, data: Input) -> None:
    plan = plan_of("renewal", data.number)
    is_odd = data.number % 2
    take = Op("update", ROWS[is_odd and "two rows" in plan])
    first, last = ("depot", "shop") if is_odd and "two databases" in plan else ("shop", "shop")
    operation = "other" if is_odd and "two kinds" in plan else "run"
    ops = [take, Op("insert", "")] if "locks first" in plan else [Op("insert", "")]
    order = await tx.step(f"{first}.{operation}", Program(ops=ops))
    await tx.step("carrier.run", Program(salt=order.digest), name="charge")
    await tx.step(f"{last}.run", Program(ops=[take]))
    if "two databases" in plan and not is_odd:
        await tx.step("depot.run", Program(ops=[take]))


_SERVICES = [Carrier(), Shop("shop", "SERIALIZABLE"), Shop("depot", "SERIALIZABLE")]
# This limits the charges of every order with a caller, whatever makes it run again.
cast(DatabaseService, _SERVICES[-1]).frees_rows_in_outages = True
_COMMON = {"input": Input, "services": _SERVICES, "example": lambda number: {"number": number}}
app = App(_SERVICES, [Flow(name=run.__name__, run=run, **_COMMON) for run in (checkout, renewal)])


class PopularRows(Workload):
    @override
    def draw(self, rng: SeededRandom) -> Options:
        return Options(
            transactions=rng.pick("crowd", (4, 8, 12, 12)),
            first_example=BLOCK * rng.between("features", 0, len(PLANS) - 1),
            shards=rng.pick("shards", (1, 2)),
            deadline_ms=60_000,
            delay_ms=10,
            spread_ms=rng.pick("spread", (0, 0, 2_000)),
            phase_ms=2_500,
            overtime_ms=OVERTIME_MS,
            connections_max=rng.pick("connections", (2, 4, 0, 0)),
            workers=rng.pick("workers", (1, 1, 2)),
            **rng.pick("trouble", TROUBLES),
        )


class ChargeCounter(Model):
    """Counts every prepare as a charge, as a provider without authorisations would."""

    @override
    def plan_faults(self, cluster: SimulatedCluster) -> None:
        super().plan_faults(cluster)
        payments = Payments([])
        cluster.outside.on_request = lambda *call: payments.apply(request_of(cluster, *call))
        cluster.final_checks.append(partial(self.check, cluster, payments.charges))

    def check(self, cluster: SimulatedCluster, charges) -> None:
        """Only work without a caller may exceed the limit, and not because of conflicts alone."""
        faults = {kind for kind, _ in cluster.rng.fired} - {"transaction"}
        plan = plan_of("", cluster.options.first_example)
        has_only_conflicts = not faults - {ANOTHER_WRITER} and "two databases" not in plan
        most = 1 if has_only_conflicts and "locks first" in plan else CHARGES_MAX
        cause = "serialization failures alone" if has_only_conflicts else "faults"
        for work, count in charges.items():
            if count > most and (has_only_conflicts or "renewal/" not in work):
                text = f"{cause} have caused {count} charges for {work}"
                cluster.violation(Guarantee.EFFICIENT, text)
        if not faults:
            for txn, decided in cluster.decisions.items():
                if decided.decision is Decision.ABORT:
                    text = (
                        f"without any fault, {txn} has lost too many conflicts: {decided.message}"
                    )
                    cluster.violation(Guarantee.EFFICIENT, text)


@cache
def simulator() -> Simulator:
    empty = replace(with_empty_databases(app), database_model=ChargeCounter())
    return Simulator(PopularRows(app, "checkout"), empty=empty)
