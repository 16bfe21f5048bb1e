"""Transfers that write one account, call a provider and write another, so that their holds collide.

Half of them have no caller. At most one in a schedule is bad: its last call fails for a while, is
never answered, or is refused. A third of the schedules have no other fault.
"""

import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache
from typing import NamedTuple, override

from raytx import App, Call, Flow, NotYet, Refused, SerializableService, State, StepError, Tx
from raytx.definitions.definition import decode_plain
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.wire.records import Begun
from simulation.generated import BLOCK, Input
from simulation.programs import Carrier, Program, Result

# After this many attempts, work without a caller has been parked.
FAILED_ATTEMPTS = 9
FEATURES = ("asks first", "sleeps first", "reserves first", "retries", "gathers", "naps")


class Plan(NamedTuple):
    accounts: list[int]
    is_started: bool
    mood: str
    features: list[str]


@cache
def plan_of(_flow: str, number: int) -> Plan:
    draw = random.Random(number)
    style = random.Random(f"style {number // BLOCK}")
    accounts = draw.sample(range(style.choice((3, 3, 4, 12))), draw.choice((2, 2, 2, 3)))
    features = [one for one in style.sample(FEATURES, style.randrange(3)) if draw.random() < 0.6]
    mood = "yes" if number % BLOCK else style.choice(("yes", "no", "never", "broken", "broken"))
    return Plan(accounts, draw.random() < 0.5, mood, features)


class Accounts(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_book(self, state: State, account: int) -> int:
        state.add("bookings", 1)
        state[str(account)] = state.get(str(account), 0) + 1
        return state[str(account)]

    def transact_reserve(self, state: State, amount: int) -> None:
        state.take("reserve", amount, floor=None)


class Screening(Carrier):
    @override
    async def prepare_run(self, call: Call, program: Program) -> Result | Refused | NotYet:
        if program.mood != "broken":
            return await super().prepare_run(call, program)
        # A replaced call counts its attempts from 1 again, which would prolong the fault.
        if call.step == "ship" and call.attempt <= FAILED_ATTEMPTS:
            raise ValueError("the provider cannot read this order")
        return Result()


async def _move(tx: Tx, plan: Plan) -> None:
    def book(account: int):
        return tx.step(f"{('even', 'odd')[account % 2]}.book", account)

    first, *others = plan.accounts
    entry = await book(first)
    if "naps" in plan.features:
        await tx.sleep(timedelta(milliseconds=20))
    groups = [others] if "gathers" in plan.features else [(other,) for other in others]
    for accounts in groups:
        await tx.step("carrier.run", Program(salt=entry), name=f"check{accounts[0]}")
        entry = sum(await tx.gather(*map(book, accounts)))


async def transfer(tx: Tx, data: Input) -> None:
    plan = plan_of("transfer", data.number)
    if "reserves first" in plan.features:
        await tx.step("fees.reserve", 1)
    if {"sleeps first", "reserves first"} & {*plan.features}:
        await tx.sleep(timedelta(milliseconds=1))
    if "asks first" in plan.features:
        await tx.step("carrier.run", Program(), name="ask")
    if "retries" in plan.features:
        with suppress(StepError):
            async with tx.attempt():
                return await _move(tx, plan)
    await _move(tx, plan)
    if plan.mood != "yes":
        timeout = timedelta(seconds=8) if plan.mood == "never" else None
        await tx.step("carrier.run", Program(mood=plan.mood), name="ship", timeout=timeout)
    return None


async def order(tx: Tx, data: Input) -> None:
    if plan_of("order", data.number).is_started:
        tx.start("transfer", data, key=f"transfer/{tx.transaction}")
    else:
        await transfer(tx, data)


_SERVICES = [Accounts("even"), Accounts("odd"), Accounts("fees"), Screening()]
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
        Flow(name="transfer", input=Input, run=transfer, services=_SERVICES),
    ],
)


def without_faults(options: Options) -> Options:
    load = ("shards", "transactions", "first_example", "spread_ms")
    return Options(delay_ms=10, **{name: getattr(options, name) for name in load})


class Transfers(Workload):
    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = replace(
            super().draw(rng),
            transactions=rng.pick("transfers", (3, 4, 6)),
            first_example=BLOCK * rng.between("block", 0, 1_000_000),
            spread_ms=rng.pick("spread of transfers", (0, 0, 100, 1_000)),
            bad_release="",
        )
        if not options.clock_jump_ms and not rng.between("restore", 0, 7):
            options = replace(options, restore_after_ms=60_000)
        return options if rng.between("faults", 0, 2) else without_faults(options)

    def bystanders(self, options: Options, orders: Sequence[Begun]) -> Iterator[Begun]:
        if options != without_faults(options):
            return
        plans = [plan_of("order", decode_plain(begun.input)["number"]) for begun in orders]
        bad = _entangled(plans, [plan for plan in plans if plan.mood != "yes"])
        asleep = {one for plan in plans if "naps" in plan.features for one in plan.accounts}
        for begun, plan in zip(orders, plans, strict=True):
            risky = asleep if plan.is_started else asleep | bad
            if plan.mood == "yes" and risky.isdisjoint(plan.accounts):
                yield begun


def _entangled(plans: list[Plan], stuck: list[Plan]) -> set[int]:
    """Return the accounts of the stuck orders, and of all orders that may wait behind them."""
    accounts = {account for plan in stuck for account in plan.accounts}
    waiting = [plan for plan in plans if accounts.intersection(plan.accounts)]
    return accounts if waiting == stuck else _entangled(plans, waiting)


@cache
def simulator() -> Simulator:
    return Simulator(Transfers(app, "order"))
