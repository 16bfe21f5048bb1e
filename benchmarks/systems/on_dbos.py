"""Orders placed with DBOS, whose log is in a new PostgreSQL server on a Unix socket.

DBOS is a library, so one process can use only one core. The load is therefore split over one
process for each core. Each has services of its own, and checks their books.
"""

import asyncio
import multiprocessing
import os
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from statistics import fmean
from threading import Barrier
from typing import Any

from dbos import DBOS, SetWorkflowID
from msgspec.structs import replace

from benchmarks.run_plan import Measured, Plan
from benchmarks.systems import rival_shop, rivals
from benchmarks.systems.rivals import AsyncPort
from raytx.loadgen.clients.cpu_usage import Meter, Usage
from raytx.loadgen.workloads.workload import OPEN_BOOKS, PLACE_ORDER
from raytx.testing.postgres_server import PostgresServer

WARM_UP_S_MAX = 600.0

shop = rival_shop.LocalShop()
_STEPS = {name: DBOS.step(name=name)(operation) for name, operation in shop.operations.items()}


@DBOS.workflow()
async def place_order(key: str, order: dict[str, Any]) -> str:
    return await rival_shop.place_order(_start, key, order)


def _start(name: str, *arguments: Any) -> Awaitable[Any]:
    return asyncio.ensure_future(_STEPS[name](*arguments))


async def _submit(key: str, order: dict[str, Any]) -> str:
    with SetWorkflowID(key):
        return await place_order(key, order)


def run(plan: Plan) -> Measured:
    count = min(plan.concurrency, os.cpu_count() or 1)
    share = replace(
        plan,
        orders=plan.orders // count,
        warm_up=plan.warm_up // count,
        concurrency=plan.concurrency // count,
    )
    context = multiprocessing.get_context("spawn")
    with (
        PostgresServer(plan.scratch) as server,
        context.Manager() as manager,
        ProcessPoolExecutor(count, context) as processes,
    ):
        # The first launch creates the tables.
        _launch(server.url, "first")
        DBOS.destroy()
        warmed_up = manager.Barrier(count, timeout=WARM_UP_S_MAX)
        place = partial(_place_share, server.url, share, warmed_up)
        return _combined(list(processes.map(place, map(str, range(count)))))


def _launch(url: str, executor: str) -> None:
    DBOS(
        config={
            "name": "raytx-bench",
            "system_database_url": url,
            "run_admin_server": False,
            "enable_otlp": False,
            "log_level": "ERROR",
            "application_version": "1",
            "executor_id": executor,
            # Both are quicker than the defaults: unlimited threads, and a ping before each query.
            "max_executor_threads": 8,
            "db_engine_kwargs": {"pool_pre_ping": False},
        }
    )
    DBOS.launch()


def _place_share(url: str, plan: Plan, warmed_up: Barrier, executor: str) -> Measured:
    def start_meter() -> Callable[[], Usage]:
        warmed_up.wait()
        return Meter(list).stop

    def adds_up(orders: int) -> bool:
        stored = DBOS.list_workflows(status="SUCCESS", executor_id=executor, load_input=False)
        return shop.adds_up(orders) and len(stored) == orders

    _launch(url, executor)
    try:
        with closing(AsyncPort({OPEN_BOOKS: shop.open_books, PLACE_ORDER: _submit})) as port:
            return rivals.measure(port, plan, adds_up, start_meter)
    finally:
        DBOS.destroy()


def _combined(shares: Sequence[Measured]) -> Measured:
    """Combine the results of the processes, which have begun together."""
    first = shares[0]
    return Measured(
        ok=all(share.ok for share in shares),
        orders=sum(share.orders for share in shares),
        committed=sum(share.committed for share in shares),
        wall_s=max(share.wall_s for share in shares),
        latency_ms={
            name: fmean(share.latency_ms[name] for share in shares) for name in first.latency_ms
        },
        cpu_us_per_order={"client": fmean(share.cpu_us_per_order["client"] for share in shares)},
        # Each process has counted the syncs for all orders, and divided them by its own.
        figures={name: value / len(shares) for name, value in first.figures.items()},
        notes=[
            "the CPU time leaves out PostgreSQL's",
            *(note for share in shares for note in share.notes),
        ],
    )
