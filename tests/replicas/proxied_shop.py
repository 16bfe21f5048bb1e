"""The app of `silence_story.py`: an order is entered at every kind of service."""

import psycopg
import pymysql
from ledgered_shop import Order, bank, books

from raytx import App, DatabaseService, Flow, SerializableService, SqlService, State, Tx


class Counter(SerializableService):
    name = "counter"

    def transact_enter(self, state: State, order: Order) -> None:
        state.add("orders", 1)


class Stock(SqlService):
    name = "stock"

    def prepare_enter(self, db: psycopg.Connection, order: Order) -> None:
        db.execute("INSERT INTO public.entries VALUES (%s)", [order.number])

    def commit_enter(self, db: psycopg.Connection, order: Order, result: None) -> None:
        pass

    def rollback_enter(self, db: psycopg.Connection, order: Order, result: None) -> None:
        db.execute("DELETE FROM public.entries WHERE number = %s", [order.number])


class Wallet(DatabaseService):
    name = "wallet"
    commits_last = False
    transaction_isolation = "READ COMMITTED"

    def transact_enter(self, db: pymysql.Connection, order: Order) -> None:
        db.cursor().execute("INSERT INTO entries VALUES (%s)", [order.number])


async def checkout(tx: Tx, order: Order) -> None:
    for service in services:
        await tx.step(f"{service.name}.enter", order)


services = [Stock(), books, Wallet(), bank, Counter()]
app = App(services, [Flow(name="checkout", input=Order, run=checkout, services=services)])
