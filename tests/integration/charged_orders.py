"""A workload whose provider keeps its books in this process."""

from pydantic import BaseModel

from raytx import App, Call, Flow, Service, Tx

# The state of each charge, by its reference.
CHARGES: dict[str, str] = {}


class Purchase(BaseModel):
    number: int


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, purchase: Purchase) -> None:
        CHARGES.setdefault(call.reference, "held")

    async def commit_charge(self, call: Call, purchase: Purchase, result: None) -> None:
        CHARGES[call.reference] = "captured"

    async def rollback_charge(self, call: Call, purchase: Purchase, result: None) -> None:
        CHARGES[call.reference] = "released"


cards = Cards()


@Flow.define(services=[cards], example=lambda number: Purchase(number=number))
async def buy(tx: Tx, purchase: Purchase) -> None:
    await tx.step(cards.prepare_charge, purchase)


app = App(flows=[buy])
