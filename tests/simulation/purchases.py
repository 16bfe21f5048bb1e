"""Orders that are always restored from a backup, and then often take another path than before.

Each order pays once, with the first card that is accepted, and may start a payout. Few generated
flows are both paid in the lost period and sensitive to the time at which they run again.
"""

from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cache
from typing import override

from raytx import Abort, App, Flow, StepError, Tx, WaitTimeout
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.fault_options import OVERTIME_MS
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.workload import flows_of
from simulation.databases.faults import ROWS
from simulation.databases.model import with_empty_databases
from simulation.generated import DAY_MS, VERDICT, Input, with_redrives
from simulation.generated_sql import Tables
from simulation.programs import Carrier, Op, Program

FEATURES = ("waits", "books", "pays out", "delays", "gives up", "is free", "voids", "prices")
TROUBLES = (
    *({}, {}, {"decline": 0.3}, {"decline": 0.3}, {"transient": 0.2}),
    *({"crash": 0.01}, {"lose": 0.1, "double": 0.1}, {"retention_ms": 1_000}),
)


def plan_of(_flow: str, number: int) -> list[str]:
    return [feature for bit, feature in enumerate(FEATURES) if number >> bit & 1]


async def order(tx: Tx, data: Input) -> None:
    plan = plan_of("order", data.number)
    if "waits" in plan:
        with suppress(WaitTimeout):
            await tx.wait(VERDICT, timeout=timedelta(days=9))
    await tx.sleep(timedelta(milliseconds=200))
    woken = tx.now
    await payout(tx, data)
    if "pays out" in plan:
        days = 9 * _luck(woken)
        delay = timedelta(days=days if "delays" in plan else 0)
        tx.start("payout", data, key=f"payout/{tx.transaction}", at=woken + delay)


async def payout(tx: Tx, data: Input) -> None:
    plan = plan_of("payout", data.number)
    began = tx.now
    price = 0
    if "books" in plan:
        ops = [Op("update", ROWS[data.number % len(ROWS)])]
        price = (await tx.step("north.run", Program(ops=ops))).digest
        if "is free" in plan:
            return
    amount = price + began.microsecond // 2_000 if "prices" in plan else 0
    for card in range(2):
        with suppress(Abort, StepError):
            async with tx.attempt():
                is_unlucky = card < _luck(began)
                mood = "no" if is_unlucky and "voids" not in plan else "yes"
                await tx.step("carrier.run", Program(mood=mood, salt=amount), name="charge")
                if is_unlucky:
                    raise Abort("TOO_RISKY")
            return
    if "gives up" in plan:
        raise Abort("SOLD_OUT")


def _luck(now: datetime) -> int:
    return now.microsecond // 1_000 % 2


_SERVICES = [Carrier(), Tables("north")]
_COMMON = {"input": Input, "services": _SERVICES, "example": lambda number: {"number": number}}
app = App(
    _SERVICES,
    [Flow(name=run.__name__, run=run, events=[VERDICT], **_COMMON) for run in (order, payout)],
)


class Purchases(Workload):
    @override
    def draw(self, rng: SeededRandom) -> Options:
        # A price that changes gets the order parked, which would hide the other features' paths.
        prices = 1 << FEATURES.index("prices")
        options = Options(
            transactions=3,
            first_example=rng.between("features", 0, prices - 1)
            + rng.pick("prices", (0, 0, prices)),
            mix=rng.pick("share of payouts", (0.0, 0.5)),
            shards=1,
            delay_ms=10,
            spread_ms=rng.pick("spread", (0, 400)),
            phase_ms=500,
            overtime_ms=OVERTIME_MS,
            signal=rng.pick("signals", (0.6, 1.0)),
            restore_after_ms=rng.pick("downtime", (60_000, 60_000, 60_000, 2 * DAY_MS)),
            **rng.pick("trouble", TROUBLES),
        )
        return with_redrives(options, rng)


@cache
def simulator() -> Simulator:
    return Simulator(Purchases(app, "order"), empty=with_empty_databases(app))


@cache
def simulator_without_database() -> Simulator:
    """For orders that book nothing. With a database, a disaster always follows one of its votes."""
    services = [app.by_service["carrier"]]
    flows = [replace(flow, services=services) for flow in flows_of(app)]
    return Simulator(Purchases(App(flows=flows), "order"))
