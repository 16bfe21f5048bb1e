"""Orders that commit up to three subflows, hold a payment, wait, and then commit or abort.

The subflows write to a database, a web service and state in raytx. One of them also calls a
provider. Another has no undo, and a deadline of its own. Some orders hold a key that subflows need.
"""

import random
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache, lru_cache
from typing import NamedTuple, override
from zlib import crc32

from raytx import Abort, App, Flow, RollbackOrder, StepError, Subflow, Tx, WaitTimeout
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation.databases.faults import ROWS
from simulation.databases.model import with_empty_databases
from simulation.generated import DAY_MS, VERDICT, Input, with_redrives
from simulation.generated_sql import Tables
from simulation.generated_web import WebTables
from simulation.programs import Carrier, Machine, Op, Program

_PLACES = (("north",), ("north",), ("south",), ("north", "south"), ("left", "north"), ("left",))


class OrderPlan(NamedTuple):
    places: tuple[str, ...]
    may_refuse: bool
    catches: bool
    # "", "plain" or "paid".
    extra: str
    pays: bool
    wait_ms: int
    accepts_in: str
    aborts: bool
    # "", "plain" or "paid", for the subflow without an undo.
    mark: str
    hold_ms: int


@lru_cache(maxsize=4_096)
def plan_of(_saga: str, number: int) -> OrderPlan:
    draw = random.Random(f"subflows {number}")
    return OrderPlan(
        places=draw.choice(_PLACES),
        may_refuse=draw.random() < 0.2,
        catches=draw.random() < 0.5,
        extra=draw.choice(("", "", "", "", "plain", "plain", "paid")),
        pays=draw.random() < 0.4,
        wait_ms=draw.choice((0, 20, 20, 600, 3 * DAY_MS)),
        accepts_in=draw.choice(("", "north", "south", "left")),
        aborts=draw.random() < 0.7,
        mark=draw.choice(("", "", "", "plain", "paid")),
        hold_ms=draw.choice((0, 0, 0, 0, 3_000, DAY_MS)),
    )


def _write(service: str, number: int, *more: Op) -> Program:
    op = Op("put", "a0") if service == "left" else Op("update", ROWS[number % len(ROWS)])
    return Program(ops=[op, *more], salt=number)


async def open_order(tx: Tx, data: Input) -> Input:
    plan = plan_of("", data.number)
    for service in plan.places:
        refusals = [Op("refuse", ROWS[0])] * (plan.may_refuse and service == plan.places[-1])
        await tx.step(f"{service}.run", _write(service, data.number, *refusals))
    return data


async def cancel_order(tx: Tx, data: Input) -> None:
    for service in plan_of("", data.number).places:
        await tx.step(f"{service}.run", _write(service, data.number + 1))


async def add_extra(tx: Tx, data: Input) -> Input:
    if plan_of("", data.number).extra == "paid":
        await tx.step("carrier.run", Program(salt=data.number), name="extra")
    await tx.step("north.run", _write("north", data.number))
    return data


async def drop_extra(tx: Tx, data: Input) -> None:
    await tx.step("north.run", _write("north", data.number + 1))


async def mark(tx: Tx, data: Input) -> None:
    if plan_of("", data.number).mark == "paid":
        await tx.step("carrier.run", Program(salt=data.number), name="mark")
    await tx.step("north.run", _write("north", data.number))


async def order(tx: Tx, data: Input) -> None:
    plan = plan_of("", data.number)
    with suppress(*[StepError] * plan.catches):
        await tx.step(opening.prepare, data)
    if plan.pays:
        await tx.step("carrier.run", Program(salt=data.number), name="pay")
    if plan.mark:
        await tx.step(marking.prepare, data)
    if plan.wait_ms:
        with suppress(WaitTimeout):
            await tx.wait(VERDICT, timeout=timedelta(milliseconds=plan.wait_ms))
    if plan.extra:
        await tx.step(extending.prepare, data)
    if plan.hold_ms:
        await tx.step("left.run", _write("left", data.number), name="hold")
        await tx.sleep(timedelta(milliseconds=plan.hold_ms))
    if plan.accepts_in:
        await tx.step(f"{plan.accepts_in}.run", _write(plan.accepts_in, data.number))
    # The id decides, so that a redrive or a repeat after a restore may end differently.
    if plan.aborts and crc32(tx.transaction.encode()) % 3:
        raise Abort("REJECTED")


async def launch(tx: Tx, data: Input) -> None:
    tx.start("order", data, key=f"started/{tx.transaction * (data.number % 2)}/{data.number}")


def _flow(run, *services, **more) -> Flow:
    return Flow(**{"name": run.__name__} | more, input=Input, run=run, services=services)


def _example(number: int) -> Input:
    return Input(number=number)


_STORES = Tables("north"), WebTables("south"), Machine("left")
_CARRIER = Carrier()
opening = Subflow(do=_flow(open_order, *_STORES), undo=_flow(cancel_order, *_STORES))
extending = Subflow(do=_flow(add_extra, _STORES[0], _CARRIER), undo=_flow(drop_extra, _STORES[0]))
marking = Subflow(do=_flow(mark, _STORES[0], _CARRIER, deadline_ms=5_000), undo=None)
_SERVICES = *_STORES, _CARRIER, opening, extending, marking
_ORDER = _flow(order, *_SERVICES, events=[VERDICT], example=_example)
app = App(
    _SERVICES,
    [
        replace(_ORDER, rollback_order=RollbackOrder.PARALLEL),
        replace(_ORDER, name="reversed_order"),
        _flow(launch, example=_example),
        *opening.raytx_flows,
        *extending.raytx_flows,
        *marking.raytx_flows,
    ],
)


class SubflowWorkload(Workload):
    """Most schedules have a short retention, a wrong clock or a restore."""

    def __init__(self) -> None:
        super().__init__(app, "order")

    @override
    def draw(self, rng: SeededRandom) -> Options:
        return with_redrives(self._draw_without_redrives(rng), rng)

    def _draw_without_redrives(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        options = replace(
            options,
            transactions=rng.pick("orders", (1, 2, 2, 3, 4)),
            first_example=rng.between("first order", 0, 1_000_000),
            mix=rng.pick("other orders", (0.0, 0.7)),
            decline=options.decline / 4,
            transient=options.transient / 2,
            connections_max=rng.pick("connections", (2, 0, 0)),
            database_faults=rng.pick("database faults", (0, 0, 0, 1)),
        )
        match rng.pick("subject", ("any", "retention", "retention", "clock", "restore", "restore")):
            case "retention":
                kills = rng.pick("kills", (1, 3))
                return replace(options, retention_ms=50, kills=kills, freezes=2, skips=2)
            case "clock":
                jump_ms = rng.pick("jump", (5_000, 3_600_000, 30 * DAY_MS))
                retention_ms = rng.pick("retention", (50, 2_000, options.retention_ms))
                return replace(options, clock_jump_ms=jump_ms, retention_ms=retention_ms)
            case "restore":
                downtime_ms = rng.pick("downtime", (60_000, 60_000, 2 * DAY_MS))
                return replace(options, restore_after_ms=downtime_ms, clock_jump_ms=0)
        return options

    def wrong_errors(self, errors: Iterable[str]) -> Iterator[str]:
        own = (text for text in errors if "CHANGED" not in text)
        return (text for text in own if "E_FLOW_FAILED" in text or "E_REPLAY" in text)


@cache
def simulator() -> Simulator:
    return Simulator(SubflowWorkload(), empty=with_empty_databases(app))
