"""The benchmarks: the sides that each compares, and the values that it shows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from benchmarks.measure.run_plan import Plan, System

THROUGHPUT = (
    "orders_per_s",
    "latency_ms.p50",
    "latency_ms.p99",
    "cpu_us_per_order.total",
    "ray_cpu_us_per_order",
    "repeats_per_order",
)
OTHERS = (
    System.PLAIN_RAY,
    System.DBOS_SQLITE,
    System.DBOS_SQLITE_THREADS,
    System.DBOS_POSTGRES,
    System.DBOS_POSTGRES_THREADS,
)
ONE_IN_FLIGHT, FEW_IN_FLIGHT = 1, 16


class Comparison(NamedTuple):
    """Plans that run alternately.

    Attributes:
        sides: plans by name.
        base: the side that the others are divided by; "": no ratios.
        shown: values in the table, see `Measured.value`; the JSON has all.
    """

    sides: Mapping[str, Plan]
    base: str
    shown: tuple[str, ...]


def systems(plan: Plan, others: Iterable[System], other_orders: int) -> Comparison:
    """Compare with what a user might choose instead.

    The other systems are slower, so they get fewer orders, with the same number in flight. DBOS
    with threads works on 20 of them at a time; the others wait in its queue.
    """
    sides = {System.RAYTX.value: plan}
    for system in others:
        fewer = min(plan.orders, other_orders)
        sides[system.value] = _changed(
            plan, system=system, orders=fewer, warm_up=min(plan.warm_up, fewer // 10), settings=[]
        )
    return Comparison(sides, System.RAYTX.value, THROUGHPUT)


def floor(plan: Plan) -> Comparison:
    """Compare with one plain process that makes the same records durable."""
    sides = {
        System.RAYTX.value: plan,
        System.FLOOR.value: _changed(plan, system=System.FLOOR, settings=[]),
    }
    return Comparison(sides, System.FLOOR.value, ("orders_per_s", "cpu_us_per_order.total"))


def history(plan: Plan, directories: Mapping[int, str]) -> Comparison:
    """Compare with data directories that have transactions already, by their number."""
    before = {
        f"{count:,} before": _changed(plan, history=directory)
        for count, directory in directories.items()
    }
    return Comparison(
        {"empty": plan} | before,
        "empty",
        (
            *THROUGHPUT,
            "log_open_s",
            "start_s",
            "bytes_on_disk_per_order",
            "bytes_written_per_order",
        ),
    )


def shards(plan: Plan, counts: Iterable[int]) -> Comparison:
    """Compare numbers of orchestrators."""
    sides = {
        f"{count} shard{'s' if count > 1 else ''}": _changed(
            plan, settings=[*plan.settings, f"shards={count}"]
        )
        for count in counts
    }
    return Comparison(sides, next(iter(sides)), (*THROUGHPUT, "cpu_us_per_order.orchestrator"))


def latency(plan: Plan, capacity_per_s: float) -> Comparison:
    """Measure latency one at a time, with 16 in flight, and in an open loop at half capacity."""
    few = min(plan.orders, 2_000)
    sides = {
        "alone": _changed(
            plan, concurrency=ONE_IN_FLIGHT, orders=few, warm_up=min(plan.warm_up, 200)
        ),
        f"{FEW_IN_FLIGHT} in flight": _changed(plan, concurrency=FEW_IN_FLIGHT),
        f"open loop, {capacity_per_s / 2:,.0f}/s": _changed(plan, rate_per_s=capacity_per_s / 2),
    }
    return Comparison(
        sides,
        "",
        (
            "orders_per_s",
            "latency_ms.mean",
            "latency_ms.p50",
            "latency_ms.p90",
            "latency_ms.p99",
            "latency_ms.p999",
            "lateness_ms.p99",
        ),
    )


def memory(plan: Plan) -> Comparison:
    """Measure every actor's memory after N orders, and after ten times as many."""
    return Comparison(
        {"raytx": _changed(plan, further=9 * (plan.orders + plan.warm_up))},
        "",
        ("orders_per_s", "rss_growth_most"),
    )


def recovery(plan: Plan) -> Comparison:
    """Measure the recovery of a shard that is killed with all orders open."""
    return Comparison(
        {"raytx": _changed(plan, kill=True)},
        "",
        (
            "open_at_kill",
            "kill_to_restart_s",
            "restart_to_last_driven_s",
            "restart_to_last_outcome_s",
            "kill_to_last_outcome_s",
            "restart_to_rest_s",
            "rss_bytes_per_open.shard-0",
        ),
    )


def _changed(plan: Plan, **changes: object) -> Plan:
    return msgspec.structs.replace(plan, **changes)
