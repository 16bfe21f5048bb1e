"""Orders that run SQL, a provider and SQL again, in a program that kills itself as it goes."""

import os
import random
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import psycopg
from pydantic import BaseModel

from raytx import App, Call, DatabaseService, Flow, Service, Tx, connect

CALLERS = 8
ROWS = 10
PATIENCE_S = 120
SCHEMA = f"""
CREATE TABLE counters AS SELECT id, 0 AS uses FROM generate_series(1, {ROWS}) id;
CREATE TABLE orders (id serial PRIMARY KEY, number int UNIQUE, payment text);
CREATE TABLE payments (key text PRIMARY KEY, order_id int, state text)"""
_USE = "UPDATE counters SET uses = uses + 1 WHERE id = %s"


class Checkout(BaseModel):
    number: int
    rows: list[int]


class OrderTables(DatabaseService):
    name = "orders"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_open(self, db: psycopg.Connection, order: Checkout) -> int:
        db.execute(_USE, order.rows[:1])
        insert = "INSERT INTO orders (number) VALUES (%s) RETURNING id"
        return db.execute(insert, [order.number]).fetchone()[0]

    def transact_book(self, db: psycopg.Connection, booking: tuple[int, str, int]) -> None:
        db.execute(_USE, booking[:1])
        db.execute("UPDATE orders SET payment = %s WHERE id = %s", booking[1:])


@cache
def provider() -> psycopg.Connection:
    return psycopg.connect(os.environ["RAYTX_ORDERS_URL"], autocommit=True)


class Acquirer(Service):
    """Kills the program right after it has authorised an order whose id is at least KILL_AT."""

    name = "acquirer"
    call_ms_max = 2_000

    async def prepare_charge(self, call: Call, order_id: int) -> str:
        insert = "INSERT INTO payments VALUES (%s, %s, 'open') ON CONFLICT DO NOTHING"
        provider().execute(insert, [call.reference, order_id])
        if order_id >= float(os.environ["KILL_AT"]):
            os.kill(os.getpid(), signal.SIGKILL)
        return call.reference

    async def commit_charge(self, call: Call, order_id: int, result: str) -> None:
        update = "UPDATE payments SET state = 'captured' WHERE key = %s AND state = 'open'"
        provider().execute(update, [call.reference])

    async def rollback_charge(self, call: Call, order_id: int, result: str | None) -> None:
        provider().execute("UPDATE payments SET state = 'void' WHERE key = %s", [call.reference])


async def check_out(tx: Tx, order: Checkout) -> None:
    order_id = await tx.step("orders.open", order)
    payment = await tx.step("acquirer.charge", order_id)
    await tx.step("orders.book", (order.rows[1], payment, order_id))


services = OrderTables(), Acquirer()
app = App(services, [Flow(name="check_out", input=Checkout, run=check_out, services=services)])


def main(data: str, count: str) -> None:
    def place(number: int) -> None:
        order = Checkout(number=number, rows=random.Random(number).sample(range(1, ROWS + 1), 2))
        handle = client.submit("check_out", order, key=str(number), deadline_ms=600_000)
        outcome = handle.applied().answer(PATIENCE_S)
        assert outcome.committed, outcome

    with connect(data, app=app, in_process=True) as client, ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(place, range(int(count))))


if __name__ == "__main__":
    main(*sys.argv[1:])
