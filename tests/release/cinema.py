"""The app of a cinema, written against commit 2847c9d (release 0.3.0).

It stays as it is, because the data in the folder `0.3.0-2847c9d` was made with it. RAYTX_TILL_URL names the till's database.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import psycopg
from pydantic import BaseModel

from raytx import Abort, App, DatabaseService, Event, Flow, SerializableService, State, Tx

SCHEMA = "CREATE TABLE sales (guest text NOT NULL, cents int NOT NULL)"


class Visit(BaseModel):
    guest: str
    seats: int


class Price(NamedTuple):
    cents: int
    fee: int = 0


@dataclass
class Sale:
    guest: str
    cents: int


class Hall(SerializableService):
    name = "hall"

    def transact_book(self, state: State, seats: int) -> Price:
        state.take("seats", seats, floor=-20)
        return Price(900 * seats, 50)

    def query_booked(self, state: State, request: None) -> int:
        return -state.get("seats", 0)


class Till(DatabaseService):
    name = "till"

    def transact_sell(self, db: psycopg.Connection, sale: Sale) -> str:
        db.execute("INSERT INTO sales VALUES (%s, %s)", (sale.guest, sale.cents))
        return f"{sale.guest} paid {sale.cents}"


async def buy(tx: Tx, visit: Visit) -> str:
    price = await tx.step(hall.transact_book, visit.seats)
    return await tx.step(till.transact_sell, Sale(visit.guest, price.cents + price.fee))


async def invite(tx: Tx, visit: Visit) -> str:
    price = await tx.step(hall.transact_book, visit.seats)
    cents = price.cents + price.fee
    with suppress(Abort):
        async with tx.attempt():
            extra = await tx.step(hall.transact_book, 1)
            if not await tx.wait(friend_comes):
                raise Abort("ALONE")
            cents += extra.cents
    return await tx.step(till.transact_sell, Sale(visit.guest, cents))


services = hall, till = Hall(), Till()
friend_comes = Event("friend_comes", bool)
app = App(services=services, sagas=[
    Flow(name="buy", input=Visit, run=buy, services=services),
    Flow(name="invite", input=Visit, run=invite, services=services, events=[friend_comes])])
