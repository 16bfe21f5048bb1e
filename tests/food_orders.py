"""A food order over a database, a web app and a card provider, with a subflow.

The tests of replicas run it, with `kitchen_app.py` as the web app.
"""

from datetime import timedelta
from typing import Final

from psycopg import Connection
from pydantic import BaseModel

from raytx import Abort, App, DatabaseService, Event, Flow, Service, Subflow, Tx, Web, WebService

SCHEMA: Final = "CREATE TABLE orders (id text PRIMARY KEY, cents int, state text NOT NULL)"
verdict = Event("verdict", bool)


class FoodOrder(BaseModel):
    id: str
    dishes: list[str] = ["soup"]
    wait_s: float = 3_600


class PricedOrder(FoodOrder):
    cents: int


class OrderRows(DatabaseService):
    name = "orders"
    transaction_isolation = "SERIALIZABLE"

    def transact_save(self, db: Connection, order: PricedOrder) -> None:
        db.execute("INSERT INTO orders VALUES (%s, %s, 'PENDING')", [order.id, order.cents])

    def transact_move(self, db: Connection, move: tuple[str, str]) -> None:
        db.execute("UPDATE orders SET state = state || ' ' || %s WHERE id = %s", move[::-1])


class KitchenTickets(WebService):
    name = "kitchen"

    def transact_create(self, web: Web, new: FoodOrder) -> int:
        return int(web.put(["tickets", new.id], json=new.dishes).json()["cents"])

    def transact_move(self, web: Web, move: tuple[str, str]) -> None:
        web.post(["tickets", *move])


async def open_order(tx: Tx, new: FoodOrder) -> PricedOrder:
    order = PricedOrder(**new.model_dump(), cents=await tx.step("kitchen.create", new))
    await tx.step("orders.save", order)
    return order


async def cancel_order(tx: Tx, order: PricedOrder) -> None:
    await _move(tx, order, "CANCELLED")


async def place_order(tx: Tx, new: FoodOrder) -> None:
    order: PricedOrder = await tx.step("open_order.prepare", new)
    await tx.step("cards.charge", order.id)
    if not await tx.wait(verdict, timeout=timedelta(seconds=order.wait_s)):
        raise Abort("REJECTED")
    await _move(tx, order, "ACCEPTED")


async def _move(tx: Tx, order: PricedOrder, state: str) -> None:
    await tx.step("kitchen.move", (order.id, state))
    await tx.step("orders.move", (order.id, state))


def food_app(cards: Service) -> App:
    """Return an app whose flow "order" charges the card at `cards`."""
    stores: list[Service] = [OrderRows(), KitchenTickets()]
    do = Flow(name="open_order", input=FoodOrder, run=open_order, services=stores)
    undo = Flow(name="cancel_order", input=PricedOrder, run=cancel_order, services=stores)
    services = [*stores, cards, Subflow(do=do, undo=undo)]
    order = Flow(
        name="order", input=FoodOrder, run=place_order, services=services, events=[verdict]
    )
    return App(services=services, flows=[order, do, undo])
