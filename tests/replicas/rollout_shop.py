"""An app for rolling upgrades: a database, a provider, state, sleepers, a batch and turns."""

import os
from datetime import timedelta
from pathlib import Path

from psycopg import Connection
from pydantic import BaseModel

import raytx
from raytx import Abort, App, BatchResult, Call, Event, Flow, State, Turns, Tx

SCHEMA = "CREATE TABLE entries (name text, what text)"
verdict = Event("verdict", bool)


class Purchase(BaseModel):
    name: str


class QueuedPurchase(Purchase):
    queue: str


class Purchases(BaseModel):
    orders: list[QueuedPurchase]


class Entries(raytx.DatabaseService):
    name = "entries"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_add(self, db: Connection, entry: tuple[str, str]) -> None:
        db.execute("INSERT INTO entries VALUES (%s, %s)", entry)

    def query_count(self, db: Connection, name: str) -> int:
        [(count,)] = db.execute("SELECT count(*) FROM entries WHERE name = %s", [name])
        return count


class Sales(raytx.SerializableService):
    name = "sales"

    def transact_count(self, state: State, name: str) -> None:
        state.add("sold", 1)

    def query_sold(self, state: State) -> int:
        return state.get("sold", 0)


class FiledCards(raytx.Service):
    """Leaves a file for each distinct call."""

    name = "cards"
    call_ms_max = 5_000

    async def prepare_charge(self, call: Call, name: str) -> None:
        _note(call, name, "authorized")

    async def commit_charge(self, call: Call, name: str, result: None) -> None:
        _note(call, name, "captured")

    async def rollback_charge(self, call: Call, name: str, result: None) -> None:
        _note(call, name, "voided")


def _note(call: Call, name: str, what: str) -> None:
    Path(os.environ["CHARGES"], f"{name} {call.reference}.{what}").touch()


async def reserve(tx: Tx, order: Purchase) -> Purchase:
    await tx.step("entries.add", (order.name, "reserved"))
    return order


async def release(tx: Tx, order: Purchase) -> None:
    await tx.step("entries.add", (order.name, "released"))


async def buy(tx: Tx, order: Purchase) -> None:
    await tx.step("reserve.prepare", order)
    await tx.step("cards.charge", order.name)
    await tx.step("sales.count", order.name)
    if order.name.startswith("sleeper") and not await tx.wait(verdict, timeout=timedelta(days=1)):
        raise Abort("REJECTED")
    await tx.step("entries.add", (order.name, "sold"))


async def buy_in_turn(tx: Tx, order: QueuedPurchase) -> None:
    """Number the orders of a queue. If two held its turn at once, they would get one number."""
    await turns.take(tx, order.queue)
    number = await tx.step(entries.query_count, order.queue)
    await buy(tx, Purchase(name=order.name))
    await tx.step("entries.add", (order.queue, str(number)))


async def buy_all(tx: Tx, batch: Purchases) -> None:
    orders = {order.name: order for order in batch.orders}
    tx.start_all(queued, orders, key="report", then=reporting, input=BatchResult())


async def report(tx: Tx, result: BatchResult) -> None:
    await tx.step("entries.add", ("report", f"{result.committed} committed"))


def _flow(run, services, model=Purchase, **options):
    return Flow(
        name=run.__name__, input=model, run=run, services=services, deadline_ms=300_000, **options
    )


entries = Entries()
do = _flow(reserve, [entries])
undo = _flow(release, [entries])
services = [entries, Sales(), FiledCards(), raytx.Subflow(do=do, undo=undo)]
turns = Turns()
queued = _flow(buy_in_turn, [turns, *services], QueuedPurchase, events=[verdict])
reporting = _flow(report, [entries], BatchResult)
batch_flows = [_flow(buy_all, [], Purchases), queued, reporting]
app = App([turns, *services], [_flow(buy, services, events=[verdict]), do, undo, *batch_flows])
# This app cannot finish the open orders.
unfit_app = App([turns, *services], [do, undo])
