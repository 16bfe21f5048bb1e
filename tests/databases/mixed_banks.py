"""A bank on PostgreSQL and one on MySQL, which record each transfer that they take part in."""

import psycopg
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.orm import Session

from raytx import App, DatabaseService, Flow, Refused, Tx

ACCOUNTS = 20
OPENING = 1_000
SCHEMA = f"""CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL);
INSERT INTO accounts VALUES {", ".join(f"({one}, {OPENING})" for one in range(ACCOUNTS))};
CREATE TABLE entries (number int NOT NULL, account int NOT NULL, amount int NOT NULL)"""
_ADD = "UPDATE accounts SET balance = balance + {0} WHERE id = {1} AND balance + {0} >= 0"


class Entry(BaseModel):
    number: int
    account: int
    amount: int


class Transfer(BaseModel):
    """Credits the first bank, and then debits the second, which may refuse."""

    entry: Entry
    first: str
    second: str


class OnPostgres(DatabaseService):
    name = "postgres"
    transaction_isolation = "READ COMMITTED"
    frees_rows_in_outages = True

    def transact_book(self, db: psycopg.Connection, entry: Entry) -> Refused | None:
        db.execute("INSERT INTO entries VALUES (%(number)s, %(account)s, %(amount)s)", dict(entry))
        found = db.execute(_ADD.format("%(amount)s", "%(account)s"), dict(entry))
        return None if found.rowcount else Refused("NO_FUNDS")


class OnMysql(DatabaseService):
    name = "mysql"
    frees_rows_in_outages = True
    transaction_isolation = "READ COMMITTED"
    workers = 2

    def transact_book(self, db: Session, entry: Entry) -> Refused | None:
        db.execute(text("INSERT INTO entries VALUES (:number, :account, :amount)"), dict(entry))
        found = db.execute(text(_ADD.format(":amount", ":account")), dict(entry))
        return None if found.rowcount else Refused("NO_FUNDS")  # type: ignore[attr-defined]


async def transfer(tx: Tx, order: Transfer) -> None:
    await tx.step(f"{order.first}.book", order.entry)
    debit = order.entry.model_copy(update={"amount": -order.entry.amount})
    await tx.step(f"{order.second}.book", debit)


services = OnPostgres(), OnMysql()
flow = Flow(name="transfer", input=Transfer, run=transfer, services=services)
app = App(services, [flow])
