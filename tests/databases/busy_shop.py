"""A shop that sets no isolation level, with a provider. Its database is in RAYTX_STORE_URL."""

import asyncio

from psycopg import Connection
from pydantic import BaseModel

from raytx import App, Call, DatabaseService, Flow, Service, Tx

SCHEMA = """
CREATE TABLE stock (sku int PRIMARY KEY, count int NOT NULL DEFAULT 0);
INSERT INTO stock SELECT generate_series(0, 99);
CREATE SEQUENCE deliveries;
CREATE SEQUENCE sales"""
SALES = "SELECT last_value FROM sales"
TAKE = "UPDATE stock SET count = count - 1 WHERE sku = %s"


class Order(BaseModel):
    sku: int = 0
    number: int = 0


class Store(DatabaseService):
    name = "store"

    def transact_take(self, db: Connection, order: Order) -> None:
        db.execute(TAKE, [order.sku])

    def transact_take_locked(self, db: Connection, order: Order) -> None:
        db.execute("SELECT FROM stock WHERE sku = %s FOR UPDATE", [order.sku])

    def transact_receive(self, db: Connection, order: Order) -> None:
        db.execute("SELECT nextval('deliveries'), pg_sleep(0.15)")
        db.execute("UPDATE stock SET count = count + 1000")

    def transact_take_late(self, db: Connection, order: Order) -> None:
        """Wait until another program has made a whole sale, which it counts after its commit."""
        ((first,),) = db.execute(SALES)
        while db.execute(SALES).fetchone()[0] < first + 2:
            db.execute("SELECT pg_sleep(0.005)")
        db.execute(TAKE, [order.sku])

    prepare_reserve_late = transact_take_late

    def rollback_reserve_late(self, db: Connection, order: Order, result: None) -> None:
        db.execute("UPDATE stock SET count = count + 1 WHERE sku = %s", [order.sku])


class Cards(Service):
    name = "cards"
    commit_charge = None

    async def prepare_charge(self, call: Call, order: Order) -> None:
        await asyncio.sleep(0)

    async def rollback_charge(self, call: Call, order: Order, result: None) -> None: ...


services = [Store(), Cards()]


def flow_with(operation: str) -> Flow:
    async def run(tx: Tx, order: Order) -> None:
        await tx.step("cards.charge", order)
        await tx.step(f"store.{operation}", order)

    return Flow(name=operation, input=Order, run=run, services=services, deadline_ms=120_000)


app = App(flows=[flow_with(name) for name in services[0].operations()])
