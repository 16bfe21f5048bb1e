"""Compare an order that has a subflow with a chain of two flows: `python -m benchmarks.subflows`.

Each order writes to a database and a web app, holds a payment, and waits. Four in five are then
accepted, and the others rejected. Finally, many orders are left waiting, and the last lines say
what they occupy.
"""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import count, islice
from tempfile import TemporaryDirectory
from typing import Final

import psutil

from benchmarks import food_orders, kitchen_app
from benchmarks.orders import PATIENCE_S
from benchmarks.paired_runs import compare, parser_for, say
from benchmarks.sleepers import request_all
from benchmarks.systems.raytx import STATUS_S
from benchmarks.web_services import IN_FLIGHT, served
from raytx import Client, connect
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.testing.postgres_server import PostgresServer

REJECTED_ONE_IN: Final = 5
POLL_S: Final = 0.1
BUSY: Final = (
    "SELECT count(*) FROM pg_stat_activity WHERE backend_xid IS NOT NULL OR state LIKE 'idle in%'"
)
PREPARED: Final = "SELECT count(*) FROM pg_prepared_xacts"


def measure(
    client: Client, suffix: str, servers: list[PostgresServer], numbers: Iterator[int], size: int
) -> dict[str, float]:
    """`suffix` follows an order's id in the key of the flow that waits."""

    def cpu_s() -> tuple[float, float]:
        own = time.process_time() + sum(sum(actor.cpu_times()[:2]) for actor in actors)
        web_s = sum(sum(process.cpu_times()[:2]) for process in web)
        return own, own + web_s + sum(server.cpu_s() for server in servers)

    def decide(number: int) -> object:
        is_accepted = number % REJECTED_ONE_IN > 0
        return client.signal(food_orders.verdict, is_accepted, key=f"o{number}{suffix}")

    actors = [psutil.Process(status["pid"]) for status in client.deployment.statuses(STATUS_S)]
    web = [one for one in psutil.Process().children(recursive=True) if "gunicorn" in one.cmdline()]
    before = cpu_s()
    orders = list(islice(numbers, size))
    place(client, orders)
    request_all(decide, orders, IN_FLIGHT)
    await_rest(client, asleep=0)
    own_ms, all_ms = (
        (now - then) * 1_000 / size for now, then in zip(cpu_s(), before, strict=True)
    )
    return {"raytx, CPU ms/order": own_ms, "with the app and databases, CPU ms/order": all_ms}


def place(client: Client, numbers: list[int]) -> None:
    def submit(number: int) -> object:
        return client.submit("order", {"id": f"o{number}"}, key=f"o{number}").waiting()

    request_all(submit, numbers, IN_FLIGHT)
    await_rest(client, asleep=len(numbers))


def await_rest(client: Client, asleep: int) -> None:
    until_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < until_s:
        time.sleep(POLL_S)
        with closing(LogReader(place_at(client.deployment.data_dir).read_log())) as log:
            if (sum(log.sleeper_counts().values()), log.open_count()) == (asleep, 0):
                return
    raise SystemExit("the run is invalid: some orders have neither ended nor begun to wait")


def check_rows(servers: list[PostgresServer], orders: int) -> None:
    rejected = len(range(0, orders, REJECTED_ONE_IN))
    due = {"PENDING ACCEPTED": orders - rejected, "PENDING CANCELLED": rejected}
    for server, table in zip(servers, ("orders", "tickets"), strict=True):
        states = f"SELECT state, count(*) FROM {table} GROUP BY state"  # noqa: S608 - constants
        if server.sql(f"SELECT json_object_agg(state, count) FROM ({states}) states") != due:  # noqa: S608
            raise SystemExit(f"the run is invalid: the table {table} differs from the verdicts")


def report_waiting(client: Client, servers: list[PostgresServer], numbers: list[int]) -> None:
    place(client, numbers)
    statuses = client.deployment.statuses(STATUS_S)
    figures = {
        "call slots": sum(status.get("external_calls", 0) for status in statuses),
        "connections in a transaction": sum(server.sql(BUSY) for server in servers),
        "prepared transactions": sum(server.sql(PREPARED) for server in servers),
    }
    for name, value in figures.items():
        say(f"{len(numbers):,} waiting orders keep {value} {name}")


def main() -> None:
    def deployed(app: str) -> Client:
        data = enter(TemporaryDirectory(dir=options.dir))
        return enter(connect(data, app=f"benchmarks.food_orders:{app}"))

    parser = parser_for(__doc__)
    parser.add_argument("--orders", type=int, default=500)
    parser.add_argument("--waiting", type=int, default=10_000)
    options = parser.parse_args()
    numbers = count()
    with ExitStack() as stack:
        enter = stack.enter_context
        servers = [enter(PostgresServer(max_prepared_transactions="64")) for _ in range(2)]
        servers[0].sql(food_orders.SCHEMA)
        os.environ["RAYTX_ORDERS_URL"] = servers[0].url
        enter(served("kitchen", servers[1], kitchen_app))
        with_subflow = deployed("subflow_app")
        sides = {
            "subflow": partial(measure, with_subflow, "", servers, numbers),
            "chain": partial(measure, deployed("chain_app"), "/acceptance", servers, numbers),
        }
        for warm_up in sides.values():
            warm_up(options.orders // 5)
        compare({name: partial(run, options.orders) for name, run in sides.items()}, options.pairs)
        check_rows(servers, next(numbers))
        report_waiting(with_subflow, servers, list(islice(numbers, options.waiting)))


if __name__ == "__main__":
    main()
