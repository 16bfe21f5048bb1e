"""Measure an order across two database servers: `python -m benchmarks.databases`.

`DatabaseService` is compared with `SqlService`, whose tables must all be on one server, and with a
bare script that runs the same two-phase commit without any log. Both deployments keep their
own data on the first server. With `--mysql`, the comparison is instead with a pair whose second
server is MySQL, both under raytx and bare.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count, islice
from queue import SimpleQueue
from statistics import median
from typing import Any, Final
from uuid import uuid4

import psycopg

from benchmarks.database_apps import ROWS, SCHEMA, Order, pay, sell
from benchmarks.orders import place_all
from benchmarks.paired_runs import compare, parser_for
from raytx import connect
from raytx.actors.runtime.databases.dialect import POSTGRES, name_in_url
from raytx.loadgen.workloads.workload import Work
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer

IN_FLIGHT: Final = 32
# Places orders, so many at a time, and returns the orders per second and the p50 in ms.
Place = Callable[[list[Order], int], tuple[float, float]]


@contextmanager
def on_raytx(app: str, urls: list[str], *, in_process: bool) -> Iterator[Place]:
    def place(orders: list[Order], in_flight: int) -> tuple[float, float]:
        works = [
            Work(number=0, flow="order", key=str(order.number), input=order.model_dump())
            for order in orders
        ]
        tally = place_all(client, works, in_flight)
        return len(orders) / tally.wall_s, tally.latency_ms()["p50"]

    data = f"{urls[0]}&schema=run_{uuid4().hex}"
    os.environ.update(RAYTX_STOCK_URL=urls[0], RAYTX_WALLETS_URL=urls[1])
    with connect(data, app=f"benchmarks.database_apps:{app}", in_process=in_process) as client:
        yield place
    shutil.rmtree(place_at(data).path)


@contextmanager
def bare(urls: list[str]) -> Iterator[Place]:
    def transact(order: Order) -> float:
        began_s = time.perf_counter()
        pair = pairs.get()
        for db in pair:
            db.tpc_begin(str(order.number))
        pay(pair[1], order)
        sell(pair[0], order)
        for db in pair:
            db.tpc_prepare()
        for db in pair:
            db.tpc_commit()
        pairs.put(pair)
        return time.perf_counter() - began_s

    def place(orders: list[Order], in_flight: int) -> tuple[float, float]:
        began_s = time.perf_counter()
        with ThreadPoolExecutor(in_flight) as threads:
            took_s = list(threads.map(transact, orders))
        return len(orders) / (time.perf_counter() - began_s), median(took_s) * 1_000

    pairs: SimpleQueue[list[Any]] = SimpleQueue()
    with ExitStack() as stack:
        for _ in range(IN_FLIGHT):
            pairs.put([stack.enter_context(closing(_connect(url))) for url in urls])
        yield place


def _connect(url: str) -> Any:
    if name_in_url(url) == POSTGRES:
        return psycopg.connect(url)
    from benchmarks.bare_mysql import BareMysql  # noqa: PLC0415 - PyMySQL is an extra

    return BareMysql(url)


def measure(system: Any, servers: list[Any], size: int) -> dict[str, float]:
    def orders(how_many: int, rows: int = ROWS) -> list[Order]:
        return [Order(number=n, item=n % rows) for n in islice(numbers, how_many)]

    numbers = count()
    for server in servers:
        for statement in SCHEMA.split(";"):
            server.sql(statement)
    with system([server.url for server in servers]) as place:
        place(orders(size // 5), IN_FLIGHT)
        found = {
            "different rows, orders/s": place(orders(size), IN_FLIGHT)[0],
            "lone p50, ms": place(orders(size // 10), 1)[1],
            "one popular row, orders/s": place(orders(size // 5, rows=1), IN_FLIGHT)[0],
        }
    spent = sum(server.sql("SELECT sum(spent) FROM wallets") for server in servers)
    if not spent == servers[0].sql("SELECT sum(sold) FROM stock") == next(numbers):
        raise SystemExit("the run is invalid: not every order was committed exactly once")
    return found


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--orders", type=int, default=1_500)
    parser.add_argument("--in-process", action="store_true", help="run raytx without Ray")
    parser.add_argument("--mysql", action="store_true", help="compare with a mixed pair")
    parser.set_defaults(dir="")
    options = parser.parse_args()
    raytx = partial(on_raytx, in_process=options.in_process)
    with ExitStack() as stack:
        server = partial(PostgresServer, options.dir, max_prepared_transactions="64")
        pair = [stack.enter_context(server()) for _ in range(2)]
        systems: dict[str, tuple[Any, list[Any]]] = {
            "DatabaseService": (partial(raytx, "database_app"), pair)
        }
        if options.mysql:
            from benchmarks.mysql_server import MysqlServer  # noqa: PLC0415 - PyMySQL is an extra

            mixed = [pair[0], stack.enter_context(MysqlServer(options.dir))]
            systems["with MySQL"] = partial(raytx, "database_app"), mixed
            systems["bare with MySQL"] = bare, mixed
        else:
            systems["SqlService"] = partial(raytx, "sql_app"), pair
        systems["bare psycopg"] = bare, pair
        runs = {name: partial(measure, *one, options.orders) for name, one in systems.items()}
        compare(runs, options.pairs)


if __name__ == "__main__":
    main()
