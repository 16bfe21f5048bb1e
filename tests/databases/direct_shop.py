"""A shop with only direct steps, and a card provider. No handler of the shop is idempotent."""

import os
import sqlite3
from contextlib import closing
from datetime import timedelta

from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.orm import Session

from raytx import AbortReason, App, Call, DatabaseService, Flow, Refused, Service, Tx

ITEMS = 4
UNITS = 10_000
SCHEMA = f"""CREATE TABLE stock (id int PRIMARY KEY, units int NOT NULL);
INSERT INTO stock VALUES {", ".join(f"({item}, {UNITS})" for item in range(ITEMS))};
CREATE TABLE journal (id serial PRIMARY KEY, number int NOT NULL, what text NOT NULL)"""
PAYMENTS = "CREATE TABLE payments (key text PRIMARY KEY, number int, state text)"


class Order(BaseModel):
    number: int
    item: int
    count: int
    is_declined: bool
    sleeps: bool


def note(db: Session, order: Order, what: str) -> None:
    insert = text("INSERT INTO journal (number, what) VALUES (:number, :what)")
    db.execute(insert, {"number": order.number, "what": what})


def restock(db: Session, item: int, count: int) -> bool:
    update = text("UPDATE stock SET units = units + :n WHERE id = :id AND units + :n >= 0")
    return bool(db.execute(update, {"id": item, "n": count}).rowcount)  # type: ignore[attr-defined]


def at_provider(statement: str, *values: object) -> list[tuple]:
    with closing(sqlite3.connect(os.environ["PAYMENTS_FILE"], timeout=60)) as db, db:
        db.execute("PRAGMA synchronous = OFF")
        return db.execute(statement, values).fetchall()


class Ordering(DatabaseService):
    name = "ordering"
    transaction_isolation = "READ COMMITTED"

    def prepare_create(self, db: Session, order: Order) -> None:
        note(db, order, "created")

    def commit_create(self, db: Session, order: Order, result: None) -> None:
        note(db, order, "paid")

    def rollback_create(self, db: Session, order: Order, result: None, reason: AbortReason) -> None:
        note(db, order, reason.code)


class Catalog(DatabaseService):
    name = "catalog"
    transaction_isolation = "READ COMMITTED"
    workers = 2

    def prepare_take(self, db: Session, order: Order) -> int | Refused:
        note(db, order, "taken")
        return order.count if restock(db, order.item, -order.count) else Refused("SOLD_OUT")

    def rollback_take(self, db: Session, order: Order, result: int) -> None:
        note(db, order, "returned")
        restock(db, order.item, result)


class Acquirer(Service):
    name = "acquirer"
    call_ms_max = 2_000

    async def prepare_charge(self, call: Call, order: Order) -> Refused | None:
        if order.is_declined:
            return Refused("DECLINED")
        at_provider(
            "INSERT OR IGNORE INTO payments VALUES (?, ?, 'open')", call.reference, order.number
        )
        return None

    async def commit_charge(self, call: Call, order: Order, result: None) -> None:
        at_provider(
            "UPDATE payments SET state = 'paid' WHERE key = ? AND state = 'open'", call.reference
        )

    async def rollback_charge(self, call: Call, order: Order, result: None) -> None:
        at_provider("UPDATE payments SET state = 'void' WHERE key = ?", call.reference)


async def place(tx: Tx, order: Order) -> None:
    await tx.step("ordering.create", order)
    await tx.step("catalog.take", order)
    if order.sleeps:
        await tx.sleep(timedelta(milliseconds=200))
    await tx.step("acquirer.charge", order)


services = Ordering(), Catalog(), Acquirer()
app = App(services, [Flow(name="place", input=Order, run=place, services=services)])
