"""Measure an order across two PostgreSQL servers: `python -m benchmarks.databases`.

`DatabaseService` is compared with `SqlService`, whose tables must all be on one server, and with a
bare psycopg script that runs the same two-phase commit without any log. Both deployments keep their
own data on the first server.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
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
from raytx.loadgen.workloads.workload import Work
from raytx.orchestrator.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer

IN_FLIGHT: Final = 32
# Places orders, so many at a time, and returns the orders per second and the p50 in ms.
Place = Callable[[list[Order], int], tuple[float, float]]


@contextmanager
def on_raytx(app: str, urls: list[str], *, in_process: bool) -> Iterator[Place]:
    def place(orders: list[Order], in_flight: int) -> tuple[float, float]:
        works = [Work(0, "order", str(order.number), order.model_dump()) for order in orders]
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
        began_s, pair = time.perf_counter(), pairs.get()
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

    pairs: SimpleQueue[list[psycopg.Connection[Any]]] = SimpleQueue()
    with ExitStack() as stack:
        for _ in range(IN_FLIGHT):
            pairs.put([stack.enter_context(psycopg.connect(url)) for url in urls])
        yield place


def measure(system: Any, servers: list[PostgresServer], size: int) -> dict[str, float]:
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
    parser.set_defaults(dir="")
    options = parser.parse_args()
    systems = {
        "DatabaseService": partial(on_raytx, "database_app", in_process=options.in_process),
        "SqlService": partial(on_raytx, "sql_app", in_process=options.in_process),
        "bare psycopg": bare,
    }
    server = partial(PostgresServer, options.dir, max_prepared_transactions="64")
    with server() as first, server() as second:
        run = partial(measure, servers=[first, second], size=options.orders)
        compare({name: partial(run, system) for name, system in systems.items()}, options.pairs)


if __name__ == "__main__":
    main()
