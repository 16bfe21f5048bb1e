"""The smallest app for a replica."""

from pydantic import BaseModel

from raytx import App, Flow, SerializableService, State, Tx


class Order(BaseModel):
    amount: int = 1


class Tally(SerializableService):
    name = "tally"

    def transact_add(self, state: State, amount: int) -> int:
        state["total"] = state.get("total", 0) + amount
        return state["total"]

    def query_total(self, state: State, request: None) -> int:
        return state.get("total", 0)


async def add(tx: Tx, order: Order) -> int:
    return await tx.step("tally.add", order.amount)


services = [Tally()]
app = App(services, [Flow(name="add", input=Order, run=add, services=services)])
