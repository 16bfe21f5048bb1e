"""Orders placed with plain Ray actors, which keep their state in memory and cannot recover.

This is what one would write without raytx. There are four actors, and each order has a coroutine
that calls the actors and compensates if an actor refuses. Stock and payment are called at the same
time, as in raytx. An order costs four calls.
"""

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import Any

import psutil
import ray

from benchmarks.inspection import RAY, daemons
from benchmarks.run_plan import Measured, Plan
from benchmarks.systems import rivals
from benchmarks.systems.rivals import REFUSED, UNDELIVERABLE, AsyncPort
from raytx.loadgen.clients.cpu_usage import Meter, Usage, status_of
from raytx.loadgen.workloads.workload import OPEN_BOOKS, PLACE_ORDER

SERVICES: Mapping[str, type] = {
    "inventory": rivals.Stock,
    "payment": rivals.Money,
    "shipping": rivals.Parcels,
    "notification": rivals.Outbox,
}
_SERVERS = ("gcs_server", "raylet")
# Use the same environment as raytx's own Ray head.
_ENVIRONMENT = {"RAY_worker_niceness": "0", "RAY_USAGE_STATS_ENABLED": "0"}


def run(plan: Plan) -> Measured:
    os.environ.update(_ENVIRONMENT)
    ray.init(address="local", include_dashboard=False, log_to_driver=False, num_cpus=os.cpu_count())
    try:
        return _measure(plan)
    finally:
        ray.shutdown()


class PlainSaga:
    """Places orders and loads seed data by calling the four actors."""

    def __init__(self, actors: Mapping[str, Any]) -> None:
        self._stock = actors["inventory"]
        self._money = actors["payment"]
        self._parcels = actors["shipping"]
        self._outbox = actors["notification"]

    async def load_seed_data(self, _: str, data: dict[str, Any]) -> str:
        await self._stock.receive.remote(data["stock"])
        await self._money.deposit.remote(data["accounts"])
        return ""

    async def place_order(self, key: str, order: dict[str, Any]) -> str:
        """Place an order, and compensate if an actor refuses.

        Returns the refusal's code, or "" if the order has succeeded.
        """
        taken, charged = await asyncio.gather(
            self._stock.take.remote(key, order["lines"]),
            self._money.charge.remote(key, order["customer"], order["amount_minor"]),
        )
        if not (taken and charged):
            await self._undo(key, taken=taken, charged=charged)
            return REFUSED
        tracking = await self._parcels.create.remote(key, order["address"]["country"])
        if not tracking:
            await self._undo(key, taken=True, charged=True)
            return UNDELIVERABLE
        await self._outbox.send.remote(key, order["email"], tracking)
        return ""

    async def _undo(self, key: str, *, taken: bool, charged: bool) -> None:
        if taken:
            await self._stock.put_back.remote(key)
        if charged:
            await self._money.refund.remote(key)


def _measure(plan: Plan) -> Measured:
    options = {"num_cpus": 0, "enable_task_events": False}
    actors = {
        name: ray.remote(service).options(**options).remote() for name, service in SERVICES.items()
    }

    def start_meter() -> Callable[[], Usage]:
        servers = [
            process.pid for process in psutil.Process().children() if process.name() in _SERVERS
        ]
        pids = {name: ray.get(actor.__ray_call__.remote(_pid)) for name, actor in actors.items()}
        statuses = [*(status_of(name, name, pid) for name, pid in pids.items()), *daemons(servers)]
        return Meter(lambda: statuses).stop

    def adds_up(orders: int) -> bool:
        return all(ray.get([actor.adds_up.remote(orders) for actor in actors.values()]))

    saga = PlainSaga(actors)
    port = AsyncPort({OPEN_BOOKS: saga.load_seed_data, PLACE_ORDER: saga.place_order})
    measured = rivals.measure(port, plan, adds_up, start_meter)
    measured.figures["ray_cpu_us_per_order"] = measured.cpu_us_per_order.pop(RAY)
    return measured


def _pid(_: Any) -> int:
    return os.getpid()
