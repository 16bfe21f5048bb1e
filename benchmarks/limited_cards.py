"""Orders at a card provider with a rate limit, for `benchmarks.backlog`."""

import asyncio

from pydantic import BaseModel

from raytx import App, Call, Flow, RateLimit, Service, Tx

CALLS_PER_S = 100
CALL_S = 0.05
# The prepare and the commit both count towards the limit.
CALLS_PER_ORDER = 2


class Order(BaseModel):
    number: int


class Cards(Service):
    name = "cards"
    call_ms_max = 10_000
    rate_limit = RateLimit(calls_per_s=CALLS_PER_S)

    async def prepare_charge(self, _call: Call, _number: int) -> None:
        await asyncio.sleep(CALL_S)

    async def commit_charge(self, _call: Call, _number: int, _result: None) -> None:
        await asyncio.sleep(CALL_S)

    async def rollback_charge(self, _call: Call, _number: int, _result: None) -> None:
        await asyncio.sleep(CALL_S)


async def place(tx: Tx, order: Order) -> None:
    await tx.step(cards.prepare_charge, order.number)


cards = Cards()
app = App(services=[cards], flows=[Flow(name="order", input=Order, run=place, services=[cards])])
