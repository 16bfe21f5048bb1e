"""Measure orders beside flows that sleep on the best seller: `python -m benchmarks.holds`.

Two deployments of the serializable shop get the same loads in alternation. In one of them, each
sleeper holds one unit of the item that those loads order most.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from benchmarks import orders
from benchmarks.change_feed import IN_FLIGHT
from benchmarks.paired_runs import Figures, compare, parser_for, say
from benchmarks.stores import SERIALIZABLE_FLOW_SHOP
from raytx import Client, connect
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.workloads.retail import make_baskets, parse_lines
from raytx.loadgen.workloads.workload import PLACE_ORDER, ShopWorkload, new_run

CUSTOMER = "sleeper"


def put_to_sleep(client: Client, workload: ShopWorkload, sleepers: int) -> None:
    units = workload.demand.units_by_sku
    sku = max(units, key=units.__getitem__)
    books = {
        "stock": [{"sku": sku, "quantity": sleepers}],
        "accounts": [{"account": CUSTOMER, "amount_minor": sleepers}],
    }
    assert client.submit("open_books", books).outcome().committed
    order = workload.work(0).input | {
        "customer": CUSTOMER,
        "lines": [{"sku": sku, "quantity": 1, "unit_price_minor": 1}],
        "amount_minor": 1,
        "review_ms": orders.WEEK_MS,
    }
    pending: deque[Any] = deque()
    for number in range(sleepers):
        pending.append(client.submit(PLACE_ORDER, order | {"order_id": f"s-{number}"}).waiting())
        if len(pending) == IN_FLIGHT:
            pending.popleft().answer(orders.PATIENCE_S)
    assert all(handle.answer(orders.PATIENCE_S) for handle in pending)
    assert client.query("inventory", "stock", {"sku": sku}).answer()["reserved"] == sleepers


def rate(client: Client, workload: ShopWorkload, firsts: Iterator[int], size: int) -> Figures:
    placed = orders.place(client, workload, next(firsts), size, IN_FLIGHT)
    assert placed.orders.committed == size
    return {"orders/s": size / placed.wall_s}


def inventory_mb(client: Client) -> int:
    (pid,) = (
        status["pid"] for status in client.deployment.statuses() if status["role"] == "inventory"
    )
    return int(psutil.Process(pid).memory_info().rss >> 20)


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--sleepers", type=int, default=100_000)
    parser.add_argument("--orders", type=int, default=5_000, help="the orders of each load")
    options = parser.parse_args()
    total = (options.pairs + 1) * options.orders
    workload = ShopWorkload(make_baskets(total, 1, parse_lines(None)), orders=total, run=new_run())
    with TemporaryDirectory(dir=options.dir) as folder, ExitStack() as stack:
        clients = [
            stack.enter_context(connect(Path(folder, name), app=SERIALIZABLE_FLOW_SHOP))
            for name in ("without", "with")
        ]
        loads = [
            partial(rate, client, workload, count(0, options.orders), options.orders)
            for client in clients
        ]
        for client, load in zip(clients, loads, strict=True):
            Driver(client, workload.opening(), concurrency=8, patience_s=orders.PATIENCE_S).run()
            load()
        put_to_sleep(clients[1], workload, options.sleepers)
        compare({"with": loads[1], "without": loads[0]}, options.pairs)
        say("the inventory has {} MiB without, {} MiB with".format(*map(inventory_mb, clients)))


if __name__ == "__main__":
    main()
