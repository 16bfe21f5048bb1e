"""A shop whose tables share raytx's database. Its provider keeps books in files."""

from datetime import timedelta

from card_files import CardFiles
from psycopg import Connection
from pydantic import BaseModel

from raytx import App, DatabaseService, Event, Flow, Tx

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


class PatientCards(CardFiles):
    call_ms_max = 20_000


store = OrderRows()
cards = PatientCards()


@Flow.define(services=[store, cards], deadline_ms=DEADLINE_MS)
async def by_card(tx: Tx, order: ShopOrder) -> None:
    await tx.step(store.prepare_open, order.id)
    await tx.step(cards.prepare_charge, order.id)


@Flow.define(services=[store], events=[paid], deadline_ms=DEADLINE_MS)
async def by_transfer(tx: Tx, order: ShopOrder) -> None:
    await tx.step(store.prepare_open, order.id)
    await tx.wait(paid, timeout=timedelta(seconds=order.pay_within_s))


app = App(flows=[by_card, by_transfer])
