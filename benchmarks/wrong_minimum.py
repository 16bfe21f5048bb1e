"""Orders that version 1 of their flow refuses wrongly, for `benchmarks.redrive`."""

from pydantic import BaseModel

from raytx import Abort, App, Flow, SerializableService, State, Tx


class QueuedOrder(BaseModel):
    number: int


class OrderBook(SerializableService):
    name = "orders"

    def transact_enter(self, state: State, number: int) -> None:
        state[str(number)] = True


async def refuse(_tx: Tx, _order: QueuedOrder) -> None:
    raise Abort("BELOW_MINIMUM")


async def place(tx: Tx, order: QueuedOrder) -> None:
    await tx.step(orders.transact_enter, order.number)


orders = OrderBook()
app = App(
    services=[orders],
    flows=[
        Flow(name="place", version=1, input=QueuedOrder, run=refuse, services=[orders]),
        Flow(name="place", version=2, input=QueuedOrder, run=place, services=[orders]),
    ],
)
