"""The program of a `Side` that uses DBOS. Its own argument is `datasources` or `steps`.

Datasources are DBOS's idiom for exactly-once SQL. Plain steps are quicker, but their SQL must be
made idempotent by hand. Both run at READ COMMITTED, and refund the debit of a refused order. With
the further argument `provider`, an order authorizes a payment, and then captures or voids it.
"""

import sys
import threading
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import psycopg
from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource

from benchmarks.network.workload import CALLERS, INSERT, PAY, PROVIDER_S, ROWS, SELL, Callers, serve

Step = Callable[[int, int], None]


class NoItemError(Exception):
    pass


def with_datasources(*urls: str) -> tuple[Step, Step]:
    create = partial(SQLAlchemyDatasource.create, engine_kwargs={"pool_size": CALLERS})
    stock, wallets = map(create, urls)

    @wallets.transaction(isolation_level="READ COMMITTED")
    def pay(number: int, amount: int) -> None:
        wallets.sql_session().connection().exec_driver_sql(PAY, (amount, number % ROWS))

    @stock.transaction(isolation_level="READ COMMITTED")
    def sell(number: int, item: int) -> None:
        db = stock.sql_session().connection()
        db.exec_driver_sql(INSERT, (number, item))
        if not db.exec_driver_sql(SELL, (item,)).rowcount:
            raise NoItemError

    return pay, sell


def with_steps(stock: str, wallets: str) -> tuple[Step, Step]:
    @DBOS.step()
    def pay(number: int, amount: int) -> None:
        db = _connection(wallets, threading.get_ident())
        with db.transaction():
            move = "INSERT INTO moves VALUES (%s, %s) ON CONFLICT DO NOTHING"
            if db.execute(move, (number, amount)).rowcount:
                db.execute(PAY, (amount, number % ROWS))

    @DBOS.step()
    def sell(number: int, item: int) -> None:
        db = _connection(stock, threading.get_ident())
        with db.transaction():
            is_new = db.execute(f"{INSERT} ON CONFLICT DO NOTHING", (number, item)).rowcount
            if is_new and not db.execute(SELL, (item,)).rowcount:
                raise NoItemError

    return pay, sell


@cache
def _connection(url: str, _thread: int) -> psycopg.Connection[Any]:
    return psycopg.connect(url, autocommit=True)


def main(program: str, own: str, stock: str, wallets: str, *variant: str) -> None:
    DBOS(
        config={
            "name": "raytx-bench",
            "system_database_url": own,
            "run_admin_server": False,
            "enable_otlp": False,
            "log_level": "ERROR",
            "application_version": "1",
            "executor_id": program,
            "db_engine_kwargs": {"pool_pre_ping": False},
        }
    )
    chosen = with_steps if "steps" in variant else with_datasources
    pay, sell = chosen(stock, wallets)

    @DBOS.workflow()
    def order(number: int, item: int) -> bool:
        pay(number, 1)
        try:
            sell(number, item)
        except NoItemError:
            pay(number, -1)
            return False
        return True

    @DBOS.step()
    def call_provider(_action: str) -> None:
        time.sleep(PROVIDER_S)

    @DBOS.workflow()
    def order_at_provider(number: int, item: int) -> bool:
        call_provider("authorize")
        try:
            sell(number, item)
        except NoItemError:
            call_provider("void")
            return False
        call_provider("capture")
        return True

    def place(number: int, item: int) -> bool:
        with SetWorkflowID(str(number)):
            chosen = order_at_provider if "provider" in variant else order
            return chosen(number, item)

    DBOS.launch()
    try:
        serve(place=partial(Callers(int(program)).run, place), finish=lambda: None, pids=list)
    finally:
        DBOS.destroy()


if __name__ == "__main__":
    main(*sys.argv[1:])
