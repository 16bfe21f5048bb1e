"""A food order over a database, a web app and a card provider, written in two ways.

`with_subflow` is one flow. `in_a_chain` commits the rows, and starts a second flow that waits.
"""

from datetime import timedelta
from typing import Final

from psycopg import Connection
from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    DatabaseService,
    Event,
    Flow,
    Service,
    StepError,
    Subflow,
    Tx,
    Web,
    WebService,
)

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


class IdleCards(Service):
    name = "cards"
    call_ms_max = 5_000

    async def prepare_charge(self, call: Call, request: str) -> None: ...

    async def commit_charge(self, call: Call, request: str, result: None) -> None: ...

    async def rollback_charge(self, call: Call, request: str, result: None) -> None: ...


async def open_order(tx: Tx, new: FoodOrder) -> PricedOrder:
    order = PricedOrder(**new.model_dump(), cents=await tx.step("kitchen.create", new))
    await tx.step("orders.save", order)
    return order


async def cancel_order(tx: Tx, order: PricedOrder) -> None:
    await _move(tx, order, "CANCELLED")


async def with_subflow(tx: Tx, new: FoodOrder) -> None:
    await _accept(tx, await tx.step("open_order.prepare", new))


async def in_a_chain(tx: Tx, new: FoodOrder) -> None:
    tx.start("acceptance", await open_order(tx, new), key=f"{new.id}/acceptance")


async def acceptance(tx: Tx, order: PricedOrder) -> None:
    try:
        async with tx.attempt():
            await _accept(tx, order)
    except (Abort, StepError):
        await cancel_order(tx, order)


async def _accept(tx: Tx, order: PricedOrder) -> None:
    await tx.step("cards.charge", order.id)
    if not await tx.wait(verdict, timeout=timedelta(seconds=order.wait_s)):
        raise Abort("REJECTED")
    await _move(tx, order, "ACCEPTED")


async def _move(tx: Tx, order: PricedOrder, state: str) -> None:
    await tx.step("kitchen.move", (order.id, state))
    await tx.step("orders.move", (order.id, state))


def food_app(cards: Service, *, has_subflow: bool) -> App:
    """Return an app whose flow "order" is written in one of the two ways."""
    services: list[Service] = [OrderRows(), KitchenTickets(), cards]
    flows: list[Flow]
    if has_subflow:
        do = Flow(name="open_order", input=FoodOrder, run=open_order, services=services[:2])
        undo = Flow(name="cancel_order", input=PricedOrder, run=cancel_order, services=services[:2])
        services.append(Subflow(do=do, undo=undo))
        order = Flow(
            name="order", input=FoodOrder, run=with_subflow, services=services, events=[verdict]
        )
        flows = [order, do, undo]
    else:
        order = Flow(name="order", input=FoodOrder, run=in_a_chain, services=services)
        second = Flow(
            name="acceptance",
            input=PricedOrder,
            run=acceptance,
            services=services,
            events=[verdict],
        )
        flows = [order, second]
    return App(services=services, flows=flows, edition=2027)


subflow_app = food_app(IdleCards(), has_subflow=True)
chain_app = food_app(IdleCards(), has_subflow=False)
