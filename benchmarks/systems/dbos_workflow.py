"""Orders placed with DBOS Transact, on SQLite or PostgreSQL: a durable workflow with four steps.

The workflow's steps act on services in the memory of the same process. DBOS therefore pays the cost
of its workflow and step records, but not the cost of making the services durable. There are two
variants: coroutines on one event loop, and plain functions in threads. Which variant is faster
depends on the number of orders in flight.
"""

from __future__ import annotations

import logging
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from dbos import DBOS, DBOSConfig, SetWorkflowID

from benchmarks.run_plan import ON_POSTGRES, Measured, Plan
from benchmarks.systems import rivals
from benchmarks.systems.rivals import REFUSED, UNDELIVERABLE, AsyncPort, ThreadedPort
from raytx.loadgen.clients.cpu_usage import Meter, Usage
from raytx.loadgen.workloads.workload import OPEN_BOOKS, PLACE_ORDER
from raytx.testing.postgres_server import PostgresServer

# The size of both the connection pool and the thread pool. Extra threads would only wait for a
# connection.
POOL = 20


def run(plan: Plan) -> Measured:
    with _database(plan) as (url, server):
        config: DBOSConfig = {
            "name": "raytx-bench",
            "system_database_url": url,
            "run_admin_server": False,
            "log_level": "ERROR",
            "sys_db_pool_size": POOL,
        }
        DBOS(config=config)
        shop = Shop()
        port = _in_threads(shop, plan) if plan.system.endswith("-threads") else _on_a_loop(shop)
        DBOS.launch()
        logging.getLogger("dbos").setLevel(logging.ERROR)
        try:
            return rivals.measure(port, plan, shop.adds_up, partial(_start_meter, server))
        finally:
            DBOS.destroy()


class Shop:
    """The services in memory, shared by threads."""

    def __init__(self) -> None:
        self.stock = rivals.Stock()
        self.money = rivals.Money()
        self.parcels = rivals.Parcels()
        self.outbox = rivals.Outbox()
        # The lock is needed because `+=` on a number is not atomic.
        self._lock = threading.Lock()

    def load_seed_data(self, _key: str, data: dict[str, Any]) -> str:
        """Load stock and credit; this is not measured."""
        with self._lock:
            self.stock.receive(data["stock"])
            self.money.deposit(data["accounts"])
        return ""

    def take(self, order: dict[str, Any]) -> bool:
        with self._lock:
            return self.stock.take(order["order_id"], order["lines"])

    def charge(self, order: dict[str, Any]) -> bool:
        with self._lock:
            return self.money.charge(order["order_id"], order["customer"], order["amount_minor"])

    def ship(self, order: dict[str, Any]) -> str:
        return self.parcels.create(order["order_id"], order["address"]["country"])

    def tell(self, order: dict[str, Any], tracking: str) -> None:
        self.outbox.send(order["order_id"], order["email"], tracking)

    def undo(self, order: dict[str, Any]) -> None:
        with self._lock:
            self.stock.put_back(order["order_id"])
            self.money.refund(order["order_id"])

    def adds_up(self, orders: int) -> bool:
        services = self.stock, self.money, self.parcels, self.outbox
        return all(service.adds_up(orders) for service in services)


def _in_threads(shop: Shop, plan: Plan) -> ThreadedPort:
    take = _step(shop.take)
    charge = _step(shop.charge)
    ship = _step(shop.ship)
    tell = _step(shop.tell)
    undo = _step(shop.undo)

    @DBOS.workflow(name=PLACE_ORDER)
    def place(order: dict[str, Any]) -> str:
        if not take(order):
            return REFUSED
        if not charge(order):
            undo(order)
            return REFUSED
        tracking = ship(order)
        if not tracking:
            undo(order)
            return UNDELIVERABLE
        tell(order, tracking)
        return ""

    def start(key: str, order: dict[str, Any]) -> str:
        with SetWorkflowID(key):
            return place(order)

    sagas: dict[str, rivals.Place] = {OPEN_BOOKS: shop.load_seed_data, PLACE_ORDER: start}
    return ThreadedPort(sagas, min(plan.concurrency, POOL))


def _on_a_loop(shop: Shop) -> AsyncPort:
    take = _async_step(shop.take)
    charge = _async_step(shop.charge)
    ship = _async_step(shop.ship)
    tell = _async_step(shop.tell)
    undo = _async_step(shop.undo)

    @DBOS.workflow(name=PLACE_ORDER)
    async def place(order: dict[str, Any]) -> str:
        if not await take(order):
            return REFUSED
        if not await charge(order):
            await undo(order)
            return REFUSED
        tracking = await ship(order)
        if not tracking:
            await undo(order)
            return UNDELIVERABLE
        await tell(order, tracking)
        return ""

    async def start(key: str, order: dict[str, Any]) -> str:
        with SetWorkflowID(key):
            return await place(order)

    async def load_seed_data(key: str, data: dict[str, Any]) -> str:
        return shop.load_seed_data(key, data)

    return AsyncPort({OPEN_BOOKS: load_seed_data, PLACE_ORDER: start})


def _step(work: Callable[..., Any]) -> Callable[..., Any]:
    """Create a new function for a step, because DBOS stores attributes on the function."""

    def step(*arguments: Any) -> Any:
        return work(*arguments)

    return DBOS.step(name=work.__name__)(step)


def _async_step(work: Callable[..., Any]) -> Callable[..., Any]:
    async def step(*arguments: Any) -> Any:
        return work(*arguments)

    return DBOS.step(name=work.__name__)(step)


def _start_meter(server: PostgresServer | None) -> Callable[[], Usage]:
    # Ask the server for its CPU time, because a `Meter` would miss the server processes that start
    # or exit during the run.
    before_s = server.cpu_s() if server else 0.0
    meter = Meter(list)

    def stop() -> Usage:
        usage = meter.stop()
        if server:
            usage.cpu_s["postgres"] = server.cpu_s() - before_s
        return usage

    return stop


@contextmanager
def _database(plan: Plan) -> Iterator[tuple[str, PostgresServer | None]]:
    if plan.system in ON_POSTGRES:
        with PostgresServer(plan.scratch) as server:
            yield server.url.replace("postgresql:", "postgresql+psycopg:"), server
        return
    with tempfile.TemporaryDirectory(prefix="raytx-bench-", dir=plan.scratch or None) as made:
        yield f"sqlite:///{Path(made) / 'dbos.sqlite'}", None
