"""Orders placed with plain Ray actors: state in memory, nothing durable, no recovery.

This is what one would write without raytx: four actors, and a coroutine per order that calls them
and compensates if one refuses. Stock and payment are called at the same time, as raytx does; an
order costs four calls.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from typing import Any

import psutil
import ray

from benchmarks import inspection, orders
from benchmarks.inspection import RAY, ProcessMeter, daemons
from benchmarks.run_plan import Measured, Plan
from benchmarks.systems.rivals import AsyncPort, Money, Outbox, Parcels, Stock
from raytx.loadgen.workloads.workload import OPEN_BOOKS, PLACE_ORDER

SERVICES: Mapping[str, type] = {
    "inventory": Stock,
    "payment": Money,
    "shipping": Parcels,
    "notification": Outbox,
}
REFUSED, UNDELIVERABLE = "REFUSED", "UNDELIVERABLE"
# Like the environment of raytx's own Ray head
_ENVIRONMENT = {"RAY_worker_niceness": "0", "RAY_USAGE_STATS_ENABLED": "0"}


def run(plan: Plan) -> Measured:
    os.environ.update(_ENVIRONMENT)
    ray.init(address="local", include_dashboard=False, log_to_driver=False, num_cpus=os.cpu_count())
    try:
        return _measure(plan)
    finally:
        ray.shutdown()


class Saga:
    """The orders and the seed data over the four actors."""

    def __init__(self, actors: Mapping[str, Any]) -> None:
        self._stock, self._money = actors["inventory"], actors["payment"]
        self._parcels, self._outbox = actors["shipping"], actors["notification"]

    async def load_seed_data(self, _: str, data: dict[str, Any]) -> str:
        await self._stock.receive.remote(data["stock"])
        await self._money.deposit.remote(data["accounts"])
        return ""

    async def place_order(self, key: str, order: dict[str, Any]) -> str:
        """Place an order, or compensate if an actor refuses; return the refusal's code, else ""."""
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
    remote = {name: ray.remote(service) for name, service in SERVICES.items()}
    actors = {
        name: actor.options(num_cpus=0, enable_task_events=False).remote()
        for name, actor in remote.items()
    }
    saga = Saga(actors)
    workload = orders.workload_of(plan)
    with AsyncPort({OPEN_BOOKS: saga.load_seed_data, PLACE_ORDER: saga.place_order}) as port:
        warm = orders.warm_up(port, workload, plan)
        meter = ProcessMeter(_pids(actors) | {RAY: daemons(_servers())})
        tally = orders.measure(port, workload, plan)
        count, committed = orders.counts_of(tally)
        cost = meter.cost(count)
    adds_up = ray.get([actor.adds_up.remote(warm + committed) for actor in actors.values()])
    ray_cost = cost.pop(RAY)
    measured = orders.summarize(tally, cost)
    measured.figures["ray_cpu_us_per_order"] = ray_cost
    inspection.check_balances(measured, adds_up=all(adds_up))
    inspection.check_outcomes(measured, orders.expected_outcomes(plan, tally))
    return measured


def _servers() -> list[int]:
    return [
        child.pid
        for child in psutil.Process().children()
        if child.name() in ("gcs_server", "raylet")
    ]


def _pids(actors: Mapping[str, Any]) -> dict[str, list[int]]:
    asked = {name: actor.__ray_call__.remote(_pid) for name, actor in actors.items()}
    return {name: [ray.get(pid)] for name, pid in asked.items()}


def _pid(_: Any) -> int:
    return os.getpid()
