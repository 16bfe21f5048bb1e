"""Moves money between two temporary PostgreSQL databases: both change, or neither does."""

from tempfile import TemporaryDirectory

from psycopg import Connection
from pydantic import BaseModel

from raytx import App, DatabaseService, Flow, Refused, Tx, connect
from raytx.testing import temporary_databases

SCHEMA = "CREATE TABLE account AS SELECT 100 AS balance"


class Transfer(BaseModel):
    amount: int


class Bank(DatabaseService):
    transaction_isolation = "READ COMMITTED"

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_add(self, db: Connection, amount: int) -> int | Refused:
        [[balance]] = db.execute(
            "UPDATE account SET balance = balance + %s RETURNING balance", [amount]
        )
        return int(balance) if balance >= 0 else Refused("NO_FUNDS")


east = Bank("east")
west = Bank("west")


@Flow.define(services=[east, west], example=lambda n: Transfer(amount=n + 1))
async def move(tx: Tx, transfer: Transfer) -> str:
    credited = await tx.step(east.transact_add, transfer.amount)
    debited = await tx.step(west.transact_add, -transfer.amount)
    return f"east={credited} west={debited}"


app = App(flows=[move])

if __name__ == "__main__":
    with (
        temporary_databases(east=SCHEMA, west=SCHEMA),
        TemporaryDirectory() as data,
        connect(data, app=app, in_process=True) as client,
    ):
        for amount in 60, 500, 10:
            outcome = client.submit(move, Transfer(amount=amount)).outcome()
            print(outcome.status, outcome.code or outcome.value)
