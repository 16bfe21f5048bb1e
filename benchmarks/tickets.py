"""The ticket shop of `benchmarks.sell_out`."""

import asyncio

from pydantic import BaseModel

from raytx import App, Call, Flow, Refused, SerializableService, Service, State, StepError, Tx

CALL_S = 0.5


class Tickets(BaseModel):
    kind: str
    count: int = 1


class Purchase(BaseModel):
    wanted: Tickets
    is_declined: bool


class BoxOffice(SerializableService):
    name = "box_office"

    def transact_issue(self, state: State, request: Tickets) -> Tickets:
        state.add(request.kind, request.count)
        return request

    def transact_sell(self, state: State, request: Tickets) -> Tickets:
        state.take(request.kind, request.count)
        return request


class SlowCards(Service):
    name = "cards"

    async def prepare_charge(self, _call: Call, request: Purchase) -> Purchase | Refused:
        await asyncio.sleep(CALL_S)
        return Refused("DECLINED") if request.is_declined else request

    async def commit_charge(self, call: Call, request: Purchase, result: Purchase) -> None: ...

    async def rollback_charge(
        self, call: Call, request: Purchase, result: Purchase | None
    ) -> None: ...


async def issue(tx: Tx, tickets: Tickets) -> None:
    await tx.step(box_office.transact_issue, tickets)


async def buy(tx: Tx, purchase: Purchase) -> str:
    try:
        sold = await tx.step(box_office.transact_sell, purchase.wanted)
    except StepError:
        sold = await tx.step(box_office.transact_sell, Tickets(kind="regular"))
    await tx.step(cards.prepare_charge, purchase)
    return sold.kind


box_office = BoxOffice()
cards = SlowCards()
app = App(
    services=[box_office, cards],
    sagas=[
        Flow(name="issue", input=Tickets, run=issue, services=[box_office]),
        Flow(name="buy", input=Purchase, run=buy, services=[box_office, cards]),
    ],
)
