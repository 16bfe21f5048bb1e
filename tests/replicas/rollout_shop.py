"""An app for rolling upgrades: a database, a provider, state, and orders that sleep."""

import os
from datetime import timedelta
from pathlib import Path

from psycopg import Connection
from pydantic import BaseModel

import raytx
from raytx import Abort, App, Call, Event, Flow, State, Tx

SCHEMA = "CREATE TABLE entries (name text, what text)"
verdict = Event("verdict", bool)


class Purchase(BaseModel):
    name: str


class Entries(raytx.DatabaseService):
    name = "entries"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_add(self, db: Connection, entry: tuple[str, str]) -> None:
        db.execute("INSERT INTO entries VALUES (%s, %s)", entry)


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


def _flow(run, services, **options):
    return Flow(
        name=run.__name__,
        input=Purchase,
        run=run,
        services=services,
        deadline_ms=300_000,
        **options,
    )


entries = Entries()
do = _flow(reserve, [entries])
undo = _flow(release, [entries])
services = [entries, Sales(), FiledCards(), raytx.Subflow(do=do, undo=undo)]
app = App(services, [_flow(buy, services, events=[verdict]), do, undo])
# This app cannot finish the open orders.
unfit_app = App(services, [do, undo])
