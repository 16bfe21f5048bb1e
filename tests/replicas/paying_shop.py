"""A shop whose tables share raytx's database. Its provider keeps books in files."""

import os
from datetime import timedelta
from pathlib import Path

from psycopg import Connection
from pydantic import BaseModel

from raytx import App, Call, DatabaseService, Event, Flow, Service, Tx

SCHEMA = "CREATE TABLE orders (id text PRIMARY KEY, status text NOT NULL)"
# Every flow outlasts a failover.
DEADLINE_MS = 600_000
paid = Event("paid", bool)


class ShopOrder(BaseModel):
    id: str
    pay_within_s: int = 0


class OrderRows(DatabaseService):
    name = "store"
    commits_last = False

    def prepare_open(self, db: Connection, order: str) -> None:
        db.execute("INSERT INTO orders VALUES (%s, 'OPEN')", [order])

    def commit_open(self, db: Connection, order: str, result: None) -> None:
        db.execute("UPDATE orders SET status = 'ACCEPTED' WHERE id = %s", [order])

    def rollback_open(self, db: Connection, order: str, result: None) -> None:
        db.execute("UPDATE orders SET status = 'CANCELLED' WHERE id = %s", [order])


class CardLedger(Service):
    """Leaves a file for each distinct call, as a provider that honours idempotency keys."""

    name = "cards"
    call_ms_max = 20_000

    async def prepare_charge(self, call: Call, order: str) -> None: ...

    async def commit_charge(self, call: Call, order: str, result: None) -> None:
        _note(call, order, "captured")

    async def rollback_charge(self, call: Call, order: str, result: None) -> None:
        _note(call, order, "voided")


def _note(call: Call, order: str, what: str) -> None:
    Path(os.environ["CHARGES"], f"{order} {call.reference} {what}").touch()


store = OrderRows()
cards = CardLedger()


@Flow.define(services=[store, cards], deadline_ms=DEADLINE_MS)
async def by_card(tx: Tx, order: ShopOrder) -> None:
    await tx.step(store.prepare_open, order.id)
    await tx.step(cards.prepare_charge, order.id)


@Flow.define(services=[store], events=[paid], deadline_ms=DEADLINE_MS)
async def by_transfer(tx: Tx, order: ShopOrder) -> None:
    await tx.step(store.prepare_open, order.id)
    await tx.wait(paid, timeout=timedelta(seconds=order.pay_within_s))


app = App(flows=[by_card, by_transfer])
