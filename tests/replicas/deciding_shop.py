"""A shop whose stock commits last, unless COMMITS_LAST is 0. No handler of it is idempotent."""

import os
from datetime import timedelta

from card_files import CardFiles
from psycopg import Connection
from pydantic import BaseModel

import raytx
from raytx import Abort, App, Flow, State, Subflow, Tx

# Every flow outlasts the faults, unless its caller sets a deadline.
DEADLINE_MS = 600_000


class Basket(BaseModel):
    name: str
    item: int = 0
    waits: bool = False
    has_gift: bool = False
    has_part: bool = False
    is_refused: bool = False

    def extra(self, what: str) -> "Basket":
        return Basket(name=f"{self.name} {what}", item=self.item)


class DecidingStock(raytx.DatabaseService):
    name = "stock"
    commits_last = os.environ.get("COMMITS_LAST") != "0"
    transaction_isolation = "READ COMMITTED"
    workers = int(os.environ.get("STOCK_WORKERS", "1"))

    def transact_sell(self, db: Connection, basket: Basket) -> int:
        db.execute("UPDATE stock SET sold = sold + 1 WHERE id = %s", [basket.item])
        insert = "INSERT INTO sales (name) VALUES (%s) RETURNING id"
        return db.execute(insert, [basket.name]).fetchone()[0]


class VotingWallets(raytx.DatabaseService):
    name = "wallets"
    transaction_isolation = "READ COMMITTED"

    def transact_pay(self, db: Connection, payment: tuple[int, str]) -> None:
        db.execute("INSERT INTO payments VALUES (%s, %s)", payment)


class OrderPoints(raytx.SerializableService):
    name = "points"

    def transact_earn(self, state: State, name: str) -> None:
        state[name] = state.get(name, 0) + 1

    def query_of(self, state: State, names: list[str]) -> dict[str, int]:
        return {name: state[name] for name in names if name in state}


class QuickCards(CardFiles):
    call_ms_max = 2_000


stock = DecidingStock()


@Flow.define(services=[stock], deadline_ms=DEADLINE_MS)
async def sell(tx: Tx, basket: Basket) -> Basket:
    await tx.step("stock.sell", basket)
    return basket


@Flow.define(services=[stock], deadline_ms=DEADLINE_MS)
async def take_back(tx: Tx, basket: Basket) -> None:
    await tx.step("stock.sell", basket.extra("undone"))


services = [stock, VotingWallets(), OrderPoints(), QuickCards(), Subflow(do=sell, undo=take_back)]


@Flow.define(services=services, deadline_ms=DEADLINE_MS)
async def buy(tx: Tx, basket: Basket) -> int:
    if basket.has_part:
        await tx.step("sell.prepare", basket.extra("part"))
    await tx.step("cards.charge", basket.name)
    await tx.step("points.earn", basket.name)
    if basket.waits:
        await tx.sleep(timedelta(milliseconds=100))
    sale = await tx.step("stock.sell", basket)
    await tx.step("wallets.pay", (sale, basket.name))
    if basket.has_gift:
        gift = basket.extra("gift")
        tx.start(sell, gift, key=gift.name)
    if basket.is_refused:
        raise Abort("REFUSED")
    return sale


app = App(services, [buy, sell, take_back])
