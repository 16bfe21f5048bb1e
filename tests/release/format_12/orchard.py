"""The app of an orchard: quantities, a hold, and a commit whose vote is only in the log.

Its steps and models must stay as they are: the data in `format_12` and `format_13` was made with it, and every later version runs it.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

from pydantic import BaseModel

from raytx import App, Event, Flow, SerializableService, State, StepError, Tx, WaitTimeout


class Basket(BaseModel):
    buyer: str = ""
    count: int = 0
    waits: bool = False


class Fruit(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_pick(self, state: State, request: Basket) -> Basket:
        state.add("stock", request.count)
        return request

    def transact_sell(self, state: State, request: Basket) -> Basket:
        state.take("stock", request.count)
        state[f"sold/{request.buyer}"] = request.count
        return request

    def query_stock(self, state: State, request: Basket) -> Basket:
        return Basket(count=state["stock"] - state.held("stock"))


apples, pears, paid = Fruit("apples"), Fruit("pears"), Event("paid", Basket)


async def pick(tx: Tx, basket: Basket) -> None:
    await tx.step(apples.transact_pick, basket)


async def sell(tx: Tx, basket: Basket) -> None:
    with suppress(StepError):
        await tx.step(pears.transact_sell, basket)
    await tx.step(apples.transact_sell, basket)
    if basket.waits:
        # The stored sleeper outlives any timeout
        with suppress(WaitTimeout):
            await tx.wait(paid, timeout=timedelta(days=90))


async def deliver(tx: Tx, basket: Basket) -> None:
    await tx.step(apples.transact_pick, basket)
    await tx.step(pears.transact_pick, basket)


services = [apples, pears]
app = App(
    services=services,
    flows=[Flow(name=run.__name__, input=Basket, run=run, services=services, events=[paid]) for run in (pick, sell, deliver)],
)
