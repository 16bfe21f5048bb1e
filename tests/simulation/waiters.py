"""Checkouts that share an invoice number, while a slow order holds a record that some need.

Those that wait for the record must step aside. A third of the schedules have no fault.
"""

import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache
from typing import NamedTuple, override

from raytx import App, Flow, StepError, Tx
from raytx.definitions.definition import decode_plain
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.wire.records import Begun
from simulation.databases.faults import ROWS
from simulation.databases.model import with_empty_databases
from simulation.generated import BLOCK, Input
from simulation.generated_sql import Tables
from simulation.programs import Op, Program
from simulation.transfers import Accounts, Screening, without_faults

INVOICE = 0
RECORD = 1
OTHER_RECORD = 2
SPARE = 3
FEATURES = ("sql", "sql after", "timeout", "gathers", "falls back", "is declined", "reserves")


class Plan(NamedTuple):
    role: str
    is_started: bool
    features: list[str]
    # How long the holder keeps the records, or 0 if it fails until it is parked.
    holds_s: int


@cache
def plan_of(_flow: str, number: int) -> Plan:
    draw = random.Random(number)
    style = random.Random(f"style {number // BLOCK}")
    role = ("holder", "waiter", "bystander", draw.choice(("waiter", "bystander")))[
        min(number % BLOCK, 3)
    ]
    features = [one for one in style.sample(FEATURES, style.randrange(5)) if draw.random() < 0.8]
    return Plan(role, draw.random() < 0.6, features, style.choice((0, 3, 9)))


def _book(tx: Tx, account: int, timeout: timedelta | None = None):
    return tx.step(f"{('even', 'odd')[account % 2]}.book", account, timeout=timeout)


async def _hold(tx: Tx, plan: Plan) -> None:
    await tx.gather(_book(tx, RECORD), _book(tx, OTHER_RECORD))
    await tx.sleep(timedelta(milliseconds=1))
    mood = "never" if plan.holds_s else "broken"
    timeout = timedelta(seconds=plan.holds_s) or None
    with suppress(StepError):
        await tx.step("carrier.run", Program(mood=mood), name="ship", timeout=timeout)


async def _update_record(tx: Tx, features: list[str]) -> None:
    timeout = timedelta(seconds=6) if "timeout" in features else None
    others = [_book(tx, OTHER_RECORD)] if "gathers" in features else []
    try:
        await tx.gather(*others, _book(tx, RECORD, timeout))
    except StepError:
        if not {"falls back", "is declined"} & {*features}:
            raise
        await _book(tx, SPARE)
        mood = "no" if "is declined" in features else "yes"
        await tx.step("carrier.run", Program(mood=mood), name="extra")


async def checkout(tx: Tx, data: Input) -> None:
    plan = plan_of("checkout", data.number)
    if plan.role == "holder":
        return await _hold(tx, plan)
    if "reserves" in plan.features:
        await tx.step("fees.reserve", 1)
    if "reserves" in plan.features or plan.role == "bystander":
        await tx.sleep(timedelta(milliseconds=300))
    number = await _book(tx, INVOICE)
    await tx.step("carrier.run", Program(salt=number), name="charge")
    if {"sql", "sql after"} & {*plan.features}:
        ops = [Op("insert", ""), Op("update", ROWS[data.number % 2])]
        number = (await tx.step("tables.run", Program(ops=ops))).digest
    if "sql" in plan.features:
        await tx.step("carrier.run", Program(salt=number), name="insure")
    if plan.role == "waiter":
        return await _update_record(tx, plan.features)
    await _book(tx, 4 + data.number % BLOCK)
    return None


async def order(tx: Tx, data: Input) -> None:
    if plan_of("order", data.number).is_started:
        tx.start("checkout", data, key=f"checkout/{tx.transaction}")
    else:
        await checkout(tx, data)


_SERVICES = [Accounts("even"), Accounts("odd"), Accounts("fees"), Screening(), Tables("tables")]
app = App(
    _SERVICES,
    [
        Flow(
            name="order",
            input=Input,
            run=order,
            services=_SERVICES,
            example=lambda n: {"number": n},
        ),
        Flow(name="checkout", input=Input, run=checkout, services=_SERVICES),
    ],
)


class Checkouts(Workload):
    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = replace(
            super().draw(rng),
            transactions=rng.pick("checkouts", (3, 4, 5)),
            first_example=BLOCK * rng.between("block", 0, 1_000_000),
            spread_ms=rng.pick("spread of checkouts", (0, 0, 100)),
            bad_release="",
        )
        return options if rng.between("faults", 0, 2) else without_faults(options)

    def bystanders(self, options: Options, orders: Sequence[Begun]) -> Iterator[Begun]:
        if options == without_faults(options):
            for begun in orders:
                if plan_of("order", decode_plain(begun.input)["number"]).role == "bystander":
                    yield begun


@cache
def simulator() -> Simulator:
    return Simulator(Checkouts(app, "order"), empty=with_empty_databases(app))
