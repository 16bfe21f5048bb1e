"""Every way to charge a card without a caller, and a provider that honours idempotency keys."""

import asyncio
import time
from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta

from pydantic import BaseModel

from raytx import App, Call, Event, Flow, Schedule, Service, Tx

PERIOD = timedelta(hours=9)
PERIODS = 3


@dataclass
class Payment:
    what: str
    at_s: float
    state: str = "held"


@dataclass
class Books:
    by_key: dict[str, Payment] = field(default_factory=dict)
    payments: list[Payment] = field(default_factory=list)
    keys_kept_s: float = float("inf")
    # Authorisations take effect, but are not answered.
    is_stalled: bool = False
    shared_keys: list[str] = field(default_factory=list)

    def captured(self) -> Counter[str]:
        return Counter(one.what for one in self.payments if one.state == "captured")

    def faults(self) -> list[str]:
        return [
            *(f"{what} is charged twice" for what, count in self.captured().items() if count > 1),
            *(f"{one.what} is voided" for one in self.payments if one.state == "captured, void"),
            *(f"{what} has the key of other work" for what in self.shared_keys),
        ]


class Fee(BaseModel):
    who: str
    period: int = 1


class Cards(Service):
    name = "cards"
    books = Books()

    async def prepare_charge(self, call: Call, request: Fee) -> Fee:
        books = self.books
        what = f"{request.who}/{request.period}"
        now_s = time.time_ns() / 1e9
        known = books.by_key.get(call.reference)
        if known is None or now_s - known.at_s > books.keys_kept_s:
            books.payments.append(Payment(what, now_s))
            books.by_key[call.reference] = books.payments[-1]
        elif known.what != what:
            books.shared_keys.append(what)
        while books.is_stalled:
            await asyncio.sleep(0.005)
        return request

    async def commit_charge(self, call: Call, request: Fee, result: Fee) -> None:
        payment = self.books.by_key[call.reference]
        if payment.state == "held":
            payment.state = "captured"

    async def rollback_charge(self, call: Call, request: Fee, result: Fee | None) -> None:
        payment = self.books.by_key.get(call.reference)
        if payment and "void" not in payment.state:
            payment.state += ", void"


async def collect(tx: Tx, fee: Fee) -> None:
    await tx.step(cards.prepare_charge, fee)


def _next_period(tx: Tx, saga: str, fee: Fee, **options) -> None:
    if fee.period < PERIODS:
        following = Fee(who=fee.who, period=fee.period + 1)
        tx.start(saga, following, key=f"{fee.who}/{following.period}", **options)


async def series(tx: Tx, fee: Fee) -> None:
    await collect(tx, fee)
    _next_period(tx, "series", fee, at=tx.now + PERIOD)


async def timer(tx: Tx, fee: Fee) -> None:
    await tx.sleep(PERIOD)
    tx.start("collect", fee, key=f"{fee.who}/{tx.transaction}", at=tx.now)
    _next_period(tx, "timer", fee)


async def delayed(tx: Tx, fee: Fee) -> None:
    tx.start("collect", fee, key=f"{fee.who}/later", at=tx.now + 5 * PERIOD)


async def instalments(tx: Tx, fee: Fee) -> None:
    await tx.wait(approval)
    # A repeated run may start the same children in another order.
    periods = (1, 2) if tx.now.microsecond // 1_000 % 2 else (2, 1)
    for period in periods:
        tx.start("collect", Fee(who=fee.who, period=period), key=f"{fee.who}/part {period}")


async def authorised(tx: Tx, fee: Fee) -> None:
    await collect(tx, fee)
    await tx.wait(approval, timeout=3 * PERIOD)


cards = Cards()
approval = Event("approval", Fee)
flows = [
    Flow(
        name=run.__name__,
        input=Fee,
        run=run,
        services=[cards] if run in (collect, series, authorised) else [],
        events=[approval] if run in (instalments, authorised) else [],
    )
    for run in (collect, series, timer, delayed, instalments, authorised)
]
ticks = Schedule("ticks", flows[0], cron="0 */12 * * *", input=lambda at: Fee(who=str(at)))
app = App(services=[cards], flows=flows, schedules=[ticks])
