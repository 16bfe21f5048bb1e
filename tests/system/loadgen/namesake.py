"""An app that shares only its names with the examples, and whose orders start other flows."""

from datetime import timedelta

from pydantic import BaseModel

from raytx import Abort, App, Flow, SerializableService, State, Tx


class Order(BaseModel):
    number: int


class Namesake(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_reserve(self, state: State, order: Order) -> None:
        state[f"sku/{order.number}"] = "reserved"
        state[f"account/{order.number}"] = "reserved"


async def place_order(tx: Tx, order: Order) -> None:
    await tx.gather(*(tx.step(service.transact_reserve, order) for service in services))
    tx.start("pack", order, key=f"pack/{order.number}")


async def pack(tx: Tx, order: Order) -> None:
    if order.number % 2:
        raise Abort("ODD")
    tx.start("remind", order, key=f"remind/{order.number}")


async def remind(tx: Tx, order: Order) -> None:
    await tx.sleep(timedelta(days=1))


services = list(map(Namesake, ("inventory", "payment", "shipping", "notification")))
order, *_ = flows = [
    Flow(
        name=run.__name__,
        input=Order,
        run=run,
        services=services,
        example=lambda n: Order(number=n),
    )
    for run in (place_order, pack, remind)
]
app = App(services=services, flows=flows)
