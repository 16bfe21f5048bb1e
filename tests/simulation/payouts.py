"""Orders that await payouts and reminders among holds, calls, waits and deadlocks.

Neither kind of call can be undone. A payout is a step named `pay`, and protects its flow.
A reminder has `may_abort`. `payout_checks.py` has this workload's operator and checks.
"""

import random
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache, lru_cache
from typing import NamedTuple, override
from zlib import crc32

from raytx import Abort, App, Call, Flow, Refused, RollbackOrder, Service, StepError, Tx
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation.databases.faults import ROWS
from simulation.databases.model import with_empty_databases
from simulation.generated import DAY_MS, VERDICT, Input, with_redrives
from simulation.generated_sql import Tables
from simulation.payout_checks import KEYS_KEPT_MS, OWN_ABORT, PayoutChecks
from simulation.programs import Carrier, Machine, Op, Program, Result

_KINDS = (*("pay", "hold") * 3, "remind", "remind", "call", "wait", "receive", "sleep", "give up")
_STORES = ("left", "right")


class Bank(Service):
    name = "bank"
    call_ms_max = 3_000
    keys_kept_ms = KEYS_KEPT_MS

    async def perform_pay(self, call: Call, program: Program) -> Result | Refused:
        return Refused("NO") if program.mood == "no" else Result(digest=program.salt)


class Move(NamedTuple):
    kind: str
    store: str
    is_refused: bool
    is_caught: bool
    wait_ms: int


class PayoutPlan(NamedTuple):
    moves: tuple[Move, ...]
    # "", "book" or "refused booking".
    booking: str
    aborts: bool


@lru_cache(maxsize=4_096)
def plan_of(_flow: str, number: int) -> PayoutPlan:
    draw = random.Random(f"payouts {number}")
    kinds = [draw.choice(_KINDS) for _ in range(draw.randint(1, 5))]
    stores = [draw.choice(_STORES) for _ in kinds]
    # In some blocks of inputs, neighbours take two holds in opposite orders, and so deadlock.
    if number // 16 % 3 == 0:
        between = draw.choice((["pay"], ["remind"], ["call"], ["call", "pay"]))
        kinds = [*draw.choice(([], [], ["pay"])), "hold", *between, "hold"]
        stores = [_STORES[number % 2]] * (len(kinds) - 1) + [_STORES[1 - number % 2]]
    moves = tuple(
        Move(kind, store, draw.random() < 0.15, draw.random() < 0.5, draw.choice((20, 600, DAY_MS)))
        for kind, store in zip(kinds, stores, strict=True)
    )
    return PayoutPlan(moves, draw.choice(("", "book", "refused booking")), draw.random() < 0.2)


async def order(tx: Tx, data: Input) -> None:
    plan = plan_of("", data.number)
    amount = data.number
    for place, move in enumerate(plan.moves):
        with suppress(*[StepError, Abort] * move.is_caught):
            amount = await _make(tx, move, amount, place=place)
    if plan.booking:
        row = ROWS[data.number % len(ROWS)]
        kind = "update" if plan.booking == "book" else "refuse"
        await tx.step("north.run", Program(ops=[Op(kind, row)], salt=amount))
    # The id decides, so that a redrive or a repeat after a restore may end differently.
    if plan.aborts and crc32(tx.transaction.encode()) % 3:
        raise Abort(OWN_ABORT)


async def _make(tx: Tx, move: Move, amount: int, place: int) -> int:
    """Return the amount of the next call. A rerun of a locking step may change it."""
    call = Program(salt=amount, mood="no" if move.is_refused else "yes")
    timeout = timedelta(milliseconds=move.wait_ms)
    match move.kind:
        case "pay":
            await tx.step("bank.pay", call)
        case "remind":
            await tx.step("bank.pay", call, name="remind", may_abort=True)
        case "call":
            # After a restore, two steps of one name would count as one purchase.
            await tx.step("carrier.run", call, name=f"charge{place}")
        case "hold":
            program = Program(ops=[Op("put", "a0")], salt=amount)
            return (await tx.step(f"{move.store}.run", program)).digest
        case "wait":
            await tx.wait(VERDICT, timeout=timeout, item=f"wait {place}")
        case "receive":
            await tx.receive(VERDICT, timeout=timeout)
        case "sleep":
            await tx.sleep(timeout)
        case _:
            async with tx.attempt():
                await tx.step(f"{move.store}.run", Program(ops=[Op("put", "a1")]), name="tried")
                raise Abort(OWN_ABORT)
    return amount


async def launch(tx: Tx, data: Input) -> None:
    tx.start("order", data, key=f"started/{tx.transaction}")


_SERVICES = Bank(), Carrier(), Machine("left"), Machine("right"), Tables("north")
_COMMON = {"input": Input, "example": lambda number: {"number": number}}
_ORDER = Flow(name="order", run=order, services=_SERVICES, events=[VERDICT], **_COMMON)
app = App(
    _SERVICES,
    [
        replace(_ORDER, rollback_order=RollbackOrder.PARALLEL),
        replace(_ORDER, name="reversed_order"),
        Flow(name="launch", run=launch, services=[], **_COMMON),
    ],
)


class Payouts(Workload):
    def __init__(self) -> None:
        super().__init__(app, "order")

    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        options = replace(
            options,
            transactions=rng.pick("orders", (1, 2, 2, 3, 4)),
            first_example=rng.between("first order", 0, 1_000_000),
            cancel=rng.pick("cancels", (0.0, 0.3, 1.0)),
            decline=options.decline / 2,
            transient=options.transient / 2,
            # A call of unknown effect is common then.
            hang=rng.pick("lost calls", (options.hang, 0.3)),
            deadline_ms=rng.pick("deadline", (options.deadline_ms, 0, 1_500)),
            calm=0,
        )
        if rng.between("restores", 0, 3) == 0:
            downtime_ms = rng.pick("downtime", (60_000, 60_000, 2 * DAY_MS))
            options = replace(options, restore_after_ms=downtime_ms, clock_jump_ms=0)
            # Without made-up refusals, other processes repeat lost orders too.
            options = replace(options, decline=rng.pick("refusals", (0.0, options.decline)))
        if rng.between("more redrives", 0, 3) == 0:
            return replace(options, redrive=0.8)
        return with_redrives(options, rng)

    def wrong_errors(self, errors: Iterable[str]) -> Iterator[str]:
        own = (text for text in errors if "CHANGED" not in text)
        return (text for text in own if "the flow raised" in text or "E_REPLAY" in text)

    def watch(self, cluster: SimulatedCluster) -> None:
        PayoutChecks(cluster)


@cache
def simulator() -> Simulator:
    return Simulator(Payouts(), empty=with_empty_databases(app))
