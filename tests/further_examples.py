"""Apps that build on the examples of the manual: a box office, and the endpoints of an order."""

BOX_SCHEMA = """
CREATE TABLE shows (id int PRIMARY KEY, cents int NOT NULL);
CREATE TABLE tickets (id text PRIMARY KEY, hold text NOT NULL, status text NOT NULL);
INSERT INTO shows VALUES (1, 2500);
"""
BOX = '''
from psycopg import Connection

from raytx import DatabaseService, Refused


def move(db: Connection, ticket: str, old: list[str], new: str) -> str | None:
    """Change a ticket's status if it is one of `old`, and then return its hold."""
    update = "UPDATE tickets SET status = %s WHERE id = %s AND status = ANY(%s) RETURNING hold"
    row = db.execute(update, [new, ticket, old]).fetchone()
    return row[0] if row else None


class Box(DatabaseService):
    name = "box"
    transaction_isolation = "SERIALIZABLE"
    commits_last = True

    def query_price(self, db: Connection, show: int) -> int | Refused:
        row = db.execute("SELECT cents FROM shows WHERE id = %s", [show]).fetchone()
        return int(row[0]) if row else Refused("NO_SHOW")

    def transact_reserve(self, db: Connection, ticket: tuple[str, str]) -> Refused | None:
        insert = "INSERT INTO tickets VALUES (%s, %s, 'RESERVED') ON CONFLICT DO NOTHING"
        return None if db.execute(insert, ticket).rowcount else Refused("ID_TAKEN")

    def prepare_paying(self, db: Connection, ticket: str) -> str | Refused:
        return move(db, ticket, ["RESERVED"], "PAYING") or Refused("NOT_RESERVED")

    def commit_paying(self, db: Connection, ticket: str, result: str) -> None:
        move(db, ticket, ["PAYING"], "PAID")

    def rollback_paying(self, db: Connection, ticket: str, result: str) -> None:
        move(db, ticket, ["PAYING"], "UNPAID")

    def transact_cancel(self, db: Connection, ticket: str) -> str | Refused:
        select = "SELECT status FROM tickets WHERE id = %s FOR UPDATE"
        if db.execute(select, [ticket]).fetchone() == ("PAYING",):
            return Refused("PAYING")
        hold = move(db, ticket, ["RESERVED", "PAID", "UNPAID"], "CANCELLED")
        return hold or Refused("NO_TICKET")


box = Box()
'''
ACQUIRER = '''
import asyncio

from raytx import Call, Refused, Service
from raytx.testing import provider_books


class Acquirer(Service):
    """Each handler stands for a request to your provider."""

    name = "acquirer"
    call_ms_max = 20_000
    keys_kept_ms = 24 * 3_600_000

    async def query_risk(self, call: Call, card: str) -> Refused | None:
        await asyncio.sleep(0)
        return Refused("FRAUD") if card == "tok_stolen" else None

    async def prepare_hold(self, call: Call, cents: int) -> str:
        await asyncio.sleep(0)
        provider_books().hold(call.reference, call.idempotency_key, amount=cents)
        return call.reference

    commit_hold = None

    async def rollback_hold(self, call: Call, cents: int, result: str | None) -> None:
        await self.perform_give_back(call, call.reference)

    async def prepare_capture(self, call: Call, hold: str) -> None:
        await asyncio.sleep(0)
        provider_books().capture(hold, call.idempotency_key)

    commit_capture = None

    async def rollback_capture(self, call: Call, hold: str, result: None) -> None:
        """Refund only what was captured."""
        await asyncio.sleep(0)
        found = provider_books().holds.get(hold)
        if found and found.was_captured:
            provider_books().release(hold, call.idempotency_key)

    async def perform_give_back(self, call: Call, hold: str) -> None:
        """Void the authorization, or refund it if it has been captured."""
        await asyncio.sleep(0)
        provider_books().release(hold, call.idempotency_key)


acquirer = Acquirer()
'''
TICKETS = """
from datetime import timedelta

from pydantic import BaseModel

from acquirer import acquirer
from box import box
from raytx import App, Flow, StepError, Tx


class Ticket(BaseModel):
    id: str
    show: int = 1
    card: str = "tok_1"


def example(n: int) -> Ticket:
    return Ticket(id=f"t{n}")


@Flow.define(services=[box, acquirer], example=example)
async def book(tx: Tx, ticket: Ticket) -> None:
    cents = await tx.step(box.query_price, ticket.show)
    await tx.step(acquirer.query_risk, ticket.card)
    hold = await tx.step(acquirer.prepare_hold, cents)
    await tx.step(box.transact_reserve, (ticket.id, hold))


@Flow.define(services=[box, acquirer], example=example)
async def pay(tx: Tx, ticket: Ticket) -> None:
    hold = await tx.step(box.prepare_paying, ticket.id)
    await tx.step(acquirer.prepare_capture, hold)


@Flow.define(services=[box, acquirer], example=example)
async def cancel(tx: Tx, ticket: Ticket) -> None:
    while True:
        try:
            hold = await tx.step(box.transact_cancel, ticket.id)
        except StepError as error:
            if error.code != "PAYING":
                raise
            await tx.sleep(timedelta(seconds=2))
        else:
            tx.after_commit(acquirer.perform_give_back, hold)
            return


app = App(flows=[book, pay, cancel])
"""
STORE_API = '''
import asyncio
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException

from purchase import purchase, verdict
from raytx import DefiniteError, IndefiniteError, RefusedForNowError, connect
from store import Order, store


@asynccontextmanager
async def lifespan(api: FastAPI):
    with connect("store-data", start=False, lazy=True) as api.state.client:
        yield


api = FastAPI(lifespan=lifespan)


@asynccontextmanager
async def deployment():
    """Answer 503 if the caller should repeat its request, and 409 if it should not."""
    try:
        async with asyncio.timeout(10):
            yield api.state.client
    except (TimeoutError, IndefiniteError, RefusedForNowError):
        raise HTTPException(503, "repeat this request", {"Retry-After": "5"}) from None
    except DefiniteError as error:
        raise HTTPException(409, error.code) from None


@api.post("/orders", status_code=202)
async def place(order: Order):
    async with deployment() as client:
        await client.start(purchase, order, key=order.id)


@api.get("/orders/{id}")
async def status(id: str):
    async with deployment() as client:
        row = await client.query(store.query_status, id)
    if row is None:
        raise HTTPException(404)
    return {"status": row[0], "reason": row[1]}


@api.post("/orders/{id}/verdict")
async def decide(id: str, accepted: bool):
    async with deployment() as client:
        await client.signal(verdict, accepted, key=id)
        await client.lookup(key=id).applied()
    return await status(id)


@api.post("/orders/{id}/cancel")
async def cancel(id: str):
    async with deployment() as client:
        await client.cancel(key=id).applied()
    return await status(id)
'''


def write_further_examples(folder):
    files = {
        "box.sql": BOX_SCHEMA,
        "box.py": BOX,
        "acquirer.py": ACQUIRER,
        "tickets.py": TICKETS,
        "store_api.py": STORE_API,
    }
    for name, text in files.items():
        (folder / name).write_text(text)
