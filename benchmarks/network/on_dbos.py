"""The program of a `Side` that uses DBOS. Its own argument is `datasources` or `steps`.

Datasources are DBOS's idiom for exactly-once SQL. Plain steps are quicker, but their SQL must be
made idempotent by hand. Both run at READ COMMITTED, and refund the debit of a refused order. With
the further argument `provider`, an order authorizes a payment, and then captures or voids it.
Such a program can also hold a sale. With `serializable`, datasources run at that level.
"""

import sys
import threading
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import psycopg
from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource
from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import Session

from benchmarks.network.orm import OrderRow, sell_one
from benchmarks.network.workload import (
    CALLERS,
    INSERT,
    PAY,
    PROVIDER_S,
    ROWS,
    SELL,
    SLOW_PROVIDER_S,
    Callers,
    Place,
    serve,
)

Step = Callable[[int, int], None]


class NoItemError(Exception):
    pass


def with_datasources(*urls: str, level: Any) -> tuple[Step, Step, Step]:
    create = partial(SQLAlchemyDatasource.create, engine_kwargs={"pool_size": CALLERS})
    stock, wallets = map(create, urls)

    @wallets.transaction(isolation_level=level)
    def pay(number: int, amount: int) -> None:
        wallets.sql_session().connection().exec_driver_sql(PAY, (amount, number % ROWS))

    @stock.transaction(isolation_level=level)
    def sell(number: int, item: int) -> None:
        db = stock.sql_session().connection()
        db.exec_driver_sql(INSERT, (number, item))
        if not db.exec_driver_sql(SELL, (item,)).rowcount:
            raise NoItemError

    @stock.transaction(isolation_level=level)
    def sell_by_orm(number: int, item: int) -> None:
        sell_one(stock.sql_session(), number, item)

    return pay, sell, sell_by_orm


def with_steps(stock: str, wallets: str) -> tuple[Step, Step, Step]:
    url = make_url(stock).set(drivername="postgresql+psycopg")
    engine = create_engine(url, pool_size=CALLERS // 2, max_overflow=0)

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

    @DBOS.step()
    def sell_by_orm(number: int, item: int) -> None:
        with Session(engine) as session, session.begin():
            if session.get(OrderRow, number) is None:
                sell_one(session, number, item)

    return pay, sell, sell_by_orm


@cache
def _connection(url: str, _thread: int) -> psycopg.Connection[Any]:
    return psycopg.connect(url, autocommit=True)


def _place(workflow: Place, number: int, item: int) -> bool:
    with SetWorkflowID(str(number)):
        return workflow(number, item)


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
    level = "SERIALIZABLE" if "serializable" in variant else "READ COMMITTED"
    chosen = with_steps if "steps" in variant else partial(with_datasources, level=level)
    pay, sell, sell_by_orm = chosen(stock, wallets)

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
    def call_provider(_action: str, takes_s: float = PROVIDER_S) -> None:
        time.sleep(takes_s)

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

    @DBOS.workflow()
    def sale(number: int, item: int) -> bool:
        call_provider("authorize", SLOW_PROVIDER_S)
        sell_by_orm(number, item)
        call_provider("capture", SLOW_PROVIDER_S)
        return True

    callers = Callers(int(program))
    usual = order_at_provider if "provider" in variant else order
    DBOS.launch()
    try:
        serve(
            place=partial(callers.run, partial(_place, usual)),
            sell_out=partial(callers.sell_out, partial(_place, sale)),
            finish=lambda: None,
            pids=list,
        )
    finally:
        DBOS.destroy()


if __name__ == "__main__":
    main(*sys.argv[1:])
