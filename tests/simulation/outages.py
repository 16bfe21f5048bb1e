"""Checkouts that write at a shop, may charge for the new id, and then find the shipping app down.

Meanwhile, an ordinary program keeps asking for the shop's row.
"""

from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from itertools import product
from typing import override

from raytx import App, Flow, StepError, Tx
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.fault_options import OVERTIME_MS
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.wire.records import Decision
from simulation.databases.faults import ROWS
from simulation.databases.model import with_empty_databases
from simulation.databases.server import RowWait
from simulation.engine.layered import SimulatedCluster
from simulation.generated import BLOCK, Input
from simulation.generated_sql import Tables
from simulation.generated_web import WebTables
from simulation.popular_rows import CHARGES_MAX, ChargeCounter
from simulation.programs import Carrier, Op, Program

SHOPS = [Tables("shop"), Tables("yielding_shop"), WebTables("site"), WebTables("yielding_site")]
for _shop in SHOPS:
    _shop.frees_rows_in_outages = _shop.name.startswith("yielding")
KINDS = ("charge", "no charge", "charge first", "fallback", "no caller")
PLANS = list(product((shop.name for shop in SHOPS), KINDS))
WAIT_MS_MAX = 4_000
TROUBLES = (*[{}] * 4, {"database_errors": 0.01}, {"kills": 1}, {"lose": 0.05})


def plan_of(_flow: str, number: int) -> tuple[str, str]:
    return PLANS[number // BLOCK % len(PLANS)]


async def checkout(tx: Tx, data: Input) -> None:
    if "no caller" in plan_of("", data.number):
        tx.start("renewal", data, key=f"renewal/{tx.transaction}")
    else:
        await renewal(tx, data)


async def renewal(tx: Tx, data: Input) -> None:
    shop, kind = plan_of("", data.number)
    if kind == "charge first":
        await tx.step("carrier.run", Program(), name="charge")
    order = await tx.step(f"{shop}.run", Program(ops=[Op("update", ROWS[0]), Op("insert", "")]))
    if kind not in ("no charge", "charge first"):
        await tx.step("carrier.run", Program(salt=order.digest), name="charge")
    parcel = Program(ops=[Op("insert", "")], salt=order.digest)
    try:
        await tx.step(
            "shipping.run",
            parcel,
            **({"timeout": timedelta(seconds=1)} if kind == "fallback" else {}),
        )
    except StepError:
        if kind != "fallback":
            raise


_SERVICES = [Carrier(), *SHOPS, WebTables("shipping")]
_COMMON = {"input": Input, "services": _SERVICES, "example": lambda number: {"number": number}}
app = App(
    _SERVICES,
    [
        Flow(name=run.__name__, run=run, deadline_ms=600_000, **_COMMON)
        for run in (checkout, renewal)
    ],
)


class Outages(Workload):
    @override
    def draw(self, rng: SeededRandom) -> Options:
        return Options(
            transactions=rng.pick("crowd", (1, 1, 4)),
            first_example=BLOCK * rng.between("features", 0, len(PLANS) - 1),
            deadline_ms=40_000,
            delay_ms=10,
            spread_ms=0,
            phase_ms=rng.pick("outage for", (3_000, 10_000, 20_000)),
            overtime_ms=OVERTIME_MS,
            **rng.pick("trouble", TROUBLES),
        )


class _Outage(ChargeCounter):
    @override
    def plan_faults(self, cluster: SimulatedCluster) -> None:
        super().plan_faults(cluster)
        cluster.databases["shipping"].app_down_until_ms = cluster.now_ms + cluster.options.phase_ms
        _Customer(cluster).come()

    @override
    def check(self, cluster: SimulatedCluster, charges) -> None:
        shop, kind = plan_of("", cluster.options.first_example)
        has_to_yield = shop.startswith("yielding") or cluster.options.transactions > 1
        is_undisturbed = not (has_to_yield or _faults(cluster) or cluster.options.phase_ms > 45_000)
        most = (1 + (kind == "fallback")) if is_undisturbed else CHARGES_MAX
        for work, count in charges.items():
            if count > most and not (kind == "no caller" and _faults(cluster)):
                cluster.violation(Guarantee.EFFICIENT, f"an outage cost {count} charges for {work}")
        if not _faults(cluster):
            for txn, decided in cluster.decisions.items():
                if decided.decision is Decision.ABORT:
                    cluster.violation(
                        Guarantee.EFFICIENT, f"an outage ended {txn}: {decided.message}"
                    )


class _Customer:
    """An ordinary program that needs the shop's row for a moment, several times a second."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        shop, kind = plan_of("", cluster.options.first_example)
        self._cluster = cluster
        self._server = cluster.databases[shop]
        self._until_ms = cluster.now_ms + cluster.options.phase_ms
        goes_first = shop.startswith("yielding") or kind in ("no charge", "charge first")
        self._wait_ms_max = WAIT_MS_MAX if goes_first else 50_000

    def come(self) -> None:
        db = self._server.begin("another program (a customer)")
        db.wait = RowWait(ROWS[0], partial(self._try, db, self._cluster.now_ms), lambda: None)
        db.wait.retry()

    def _try(self, db, since_ms: int) -> None:
        cluster = self._cluster
        if db not in self._server.open or self._server.holder_of(ROWS[0]):
            return
        self._server.end(db)
        if (waited_ms := cluster.now_ms - since_ms) > self._wait_ms_max and not _faults(cluster):
            cluster.violation(Guarantee.EFFICIENT, f"an ordinary program waited {waited_ms} ms")
        if cluster.now_ms < self._until_ms:
            cluster.after(300, None, self.come)


def _faults(cluster: SimulatedCluster) -> set[str]:
    return {kind for kind, _ in cluster.rng.fired} - {"transaction", "half-open connection"}


@cache
def simulator() -> Simulator:
    empty = replace(with_empty_databases(app), database_model=_Outage())
    return Simulator(Outages(app, "checkout"), empty=empty)
