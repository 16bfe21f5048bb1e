"""A shop that renews subscriptions in a batch, for the drill in `restore_drill.py`.

Its provider is a SQLite file, which `PROVIDER` names, and which no restore touches.
"""

import os
import sqlite3
from contextlib import closing, contextmanager
from datetime import timedelta

from psycopg import Connection
from pydantic import BaseModel

from raytx import (
    App,
    BatchResult,
    Call,
    DatabaseService,
    Event,
    Flow,
    NotYet,
    Refused,
    Service,
    StepError,
    Turns,
    Tx,
)

SCHEMA = """
CREATE TABLE accounts (id int PRIMARY KEY, card text, is_due bool DEFAULT true);
CREATE TABLE bookings (purchase text, cents int);
CREATE TABLE reports (renewals int);
"""
PROVIDER_SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE charges (
    key TEXT PRIMARY KEY, reference TEXT, purchase TEXT, cents INT, status TEXT,
    created TEXT DEFAULT CURRENT_TIMESTAMP
);
CREATE TABLE delayed (purchase TEXT);
"""
RENEWAL_CENTS = 3_000


class Purchase(BaseModel):
    name: str
    cents: int
    card: str = "visa"
    account: int = 0
    after_s: float = 0


class Account(BaseModel):
    id: int


class Night(BaseModel):
    pass


@contextmanager
def provider():
    with closing(sqlite3.connect(os.environ["PROVIDER"], timeout=60, isolation_level=None)) as db:
        db.execute("PRAGMA synchronous = OFF")
        yield db


class Cards(Service):
    """Charges at once, and replays its answer to a known key. It delays the listed purchases."""

    name = "cards"
    keys_kept_ms = timedelta(days=1)
    call_ms_max = 5_000
    commit_pay = None

    def perform_charge(self, call: Call, purchase: Purchase) -> str | Refused | NotYet:
        with provider() as db:
            if db.execute("SELECT 1 FROM delayed WHERE purchase = ?", [purchase.name]).fetchone():
                return NotYet("busy", retry_after_ms=500)
            status = "Failed" if purchase.card == "declined" else "Paid"
            db.execute(
                "INSERT OR IGNORE INTO charges (key, reference, purchase, cents, status) "
                "VALUES (?, ?, ?, ?, ?)",
                [call.idempotency_key, call.reference, purchase.name, purchase.cents, status],
            )
        return Refused("DECLINED") if status == "Failed" else call.reference

    def prepare_pay(self, call: Call, purchase: Purchase) -> str | Refused | NotYet:
        return self.perform_charge(call, purchase)

    def rollback_pay(self, call: Call, purchase: Purchase, result: str | None) -> None:
        refund = "UPDATE charges SET status = 'Refunded' WHERE reference = ? AND status = 'Paid'"
        with provider() as db:
            db.execute(refund, [call.reference])


class Books(DatabaseService):
    name = "books"
    transaction_isolation = "READ COMMITTED"

    def query_due(self, db: Connection, night: Night) -> list[int]:
        return [number for (number,) in db.execute("SELECT id FROM accounts WHERE is_due")]

    def query_card_if_due(self, db: Connection, number: int) -> str | None:
        rows = db.execute("SELECT card FROM accounts WHERE id = %s AND is_due", [number])
        return next((card for (card,) in rows), None)

    def transact_book(self, db: Connection, purchase: Purchase) -> Refused | None:
        if "sold-out" in purchase.name:
            return Refused("SOLD_OUT")
        db.execute("INSERT INTO bookings VALUES (%s, %s)", [purchase.name, purchase.cents])
        return None

    def transact_extend(self, db: Connection, purchase: Purchase) -> None:
        db.execute("UPDATE accounts SET is_due = false WHERE id = %s", [purchase.account])
        db.execute("INSERT INTO bookings VALUES (%s, %s)", [purchase.name, purchase.cents])

    def transact_report(self, db: Connection, renewals: int) -> None:
        db.execute("INSERT INTO reports VALUES (%s)", [renewals])


cards = Cards()
books = Books()
turns = Turns()
approved = Event("approved", bool)


@Flow.define(services=[books])
async def nightly(tx: Tx, night: Night) -> None:
    due = await tx.step(books.query_due, night)
    accounts = {f"renew/{number}": Account(id=number) for number in due}
    tx.start_all(renew, accounts, key="report", then=report, input=BatchResult())


@Flow.define(services=[turns, books, cards])
async def renew(tx: Tx, account: Account) -> None:
    await turns.take(tx, str(account.id))
    card = await tx.step(books.query_card_if_due, account.id)
    if card is None:
        return
    name = f"renew/{account.id}"
    purchase = Purchase(name=name, cents=RENEWAL_CENTS, card=card, account=account.id)
    try:
        await tx.step(cards.perform_charge, purchase)
    except StepError:
        return
    await tx.step(books.transact_extend, purchase)


@Flow.define(services=[books])
async def report(tx: Tx, result: BatchResult) -> None:
    await tx.step(books.transact_report, result.committed)


@Flow.define(services=[turns, books, cards])
async def upgrade(tx: Tx, purchase: Purchase) -> None:
    await turns.take(tx, str(purchase.account))
    await tx.step(cards.perform_charge, purchase)
    await tx.step(books.transact_book, purchase)


@Flow.define(services=[books, cards])
async def buy(tx: Tx, purchase: Purchase) -> None:
    await tx.step(cards.prepare_pay, purchase)
    await tx.step(books.transact_book, purchase)


@Flow.define(services=[books, cards])
async def trial(tx: Tx, purchase: Purchase) -> None:
    await tx.sleep(timedelta(seconds=purchase.after_s))
    await tx.step(cards.perform_charge, purchase)
    await tx.step(books.transact_book, purchase)


@Flow.define(services=[books, cards], events=[approved])
async def quote(tx: Tx, purchase: Purchase) -> None:
    await tx.wait(approved, timeout=timedelta(days=30))
    await tx.step(cards.perform_charge, purchase)
    await tx.step(books.transact_book, purchase)


app = App(flows=[nightly, renew, report, upgrade, buy, trial, quote])
