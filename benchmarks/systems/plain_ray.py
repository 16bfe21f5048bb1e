"""Orders placed with plain Ray actors, which keep their state in memory and cannot recover.

This is what one would write without raytx. There are four actors, and each order has a coroutine
that calls the actors and compensates if an actor refuses.
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from typing import Any

import psutil
import ray

from benchmarks.inspection import RAY, daemons
from benchmarks.run_plan import Measured, Plan
from benchmarks.systems import rivals
from benchmarks.systems.rival_shop import OPERATIONS, place_order
from benchmarks.systems.rivals import AsyncPort
from raytx.loadgen.clients.cpu_usage import Meter, Usage, status_of
from raytx.loadgen.workloads.workload import OPEN_BOOKS, PLACE_ORDER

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


def _measure(plan: Plan) -> Measured:
    options = {"num_cpus": 0, "enable_task_events": False}
    actors = {service: ray.remote(service).options(**options).remote() for service in OPERATIONS}
    methods = {
        name: getattr(actor, name)
        for service, actor in actors.items()
        for name in OPERATIONS[service]
    }

    def start(name: str, *arguments: Any) -> Awaitable[Any]:
        started: Awaitable[Any] = methods[name].remote(*arguments)
        return started

    async def open_books(_key: str, books: dict[str, Any]) -> str:
        await start("receive", books["stock"])
        await start("deposit", books["accounts"])
        return ""

    def start_meter() -> Callable[[], Usage]:
        servers = [
            process.pid for process in psutil.Process().children() if process.name() in _SERVERS
        ]
        pids = ray.get([actor.__ray_call__.remote(_pid) for actor in actors.values()])
        statuses = [*(status_of("service", "service", pid) for pid in pids), *daemons(servers)]
        return Meter(lambda: statuses).stop

    def adds_up(orders: int) -> bool:
        return all(ray.get([actor.adds_up.remote(orders) for actor in actors.values()]))

    port = AsyncPort({OPEN_BOOKS: open_books, PLACE_ORDER: partial(place_order, start)})
    with closing(port):
        measured = rivals.measure(port, plan, adds_up, start_meter)
    measured.figures["ray_cpu_us_per_order"] = measured.cpu_us_per_order.pop(RAY)
    return measured


def _pid(_: Any) -> int:
    return os.getpid()
