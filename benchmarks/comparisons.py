"""The benchmarks: the sides that each compares, and the values that it shows."""

from __future__ import annotations

import importlib.util
import tempfile
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from benchmarks.paired_runs import Execute, FailedRunError, execute
from benchmarks.run_plan import ON_DBOS, ON_POSTGRES, Plan, System
from benchmarks.systems.floor import write_history
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.testing.postgres_server import find_programs

THROUGHPUT = (
    "orders_per_s",
    "latency_ms.p50",
    "latency_ms.p99",
    "cpu_us_per_order.total",
    "ray_cpu_us_per_order",
    "repeats_per_order",
)
OTHERS = tuple(system for system in System if system not in (System.RAYTX, System.FLOOR))
ONE_IN_FLIGHT, FEW_IN_FLIGHT = 1, 16


class Comparison(NamedTuple):
    """Plans that run alternately, by name.

    Results are divided by those of `base`, if set. The table has the `shown` values, the JSON all.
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
        sides[system.value] = replace(
            plan, system=system, orders=fewer, warm_up=min(plan.warm_up, fewer // 10), settings=[]
        )
    return Comparison(sides, System.RAYTX.value, THROUGHPUT)


def floor(plan: Plan) -> Comparison:
    sides = {
        System.RAYTX.value: plan,
        System.FLOOR.value: replace(plan, system=System.FLOOR, settings=[]),
    }
    return Comparison(sides, System.FLOOR.value, ("orders_per_s", "cpu_us_per_order.total"))


def history(plan: Plan, directories: Mapping[int, str]) -> Comparison:
    """Compare with data directories that have transactions already, by their number."""
    before = {
        f"{count:,} before": replace(plan, history=directory)
        for count, directory in directories.items()
    }
    shown = ("log_open_s", "start_s", "bytes_on_disk_per_order", "bytes_written_per_order")
    return Comparison({"empty": plan} | before, "empty", (*THROUGHPUT, *shown))


def shards(plan: Plan, counts: Iterable[int]) -> Comparison:
    sides = {
        f"{count} shard{'s' if count > 1 else ''}": replace(
            plan, settings=[*plan.settings, f"shards={count}"]
        )
        for count in counts
    }
    return Comparison(sides, next(iter(sides)), (*THROUGHPUT, "cpu_us_per_order.orchestrator"))


def latency(plan: Plan, capacity_per_s: float) -> Comparison:
    """Measure latency one at a time, with 16 in flight, and in an open loop at half capacity."""
    few = min(plan.orders, 2_000)
    sides = {
        "alone": replace(
            plan, concurrency=ONE_IN_FLIGHT, orders=few, warm_up=min(plan.warm_up, 200)
        ),
        f"{FEW_IN_FLIGHT} in flight": replace(plan, concurrency=FEW_IN_FLIGHT),
        f"open loop, {capacity_per_s / 2:,.0f}/s": replace(plan, rate_per_s=capacity_per_s / 2),
    }
    latencies = (f"latency_ms.{name}" for name in ("mean", "p50", "p90", "p99", "p999"))
    return Comparison(sides, "", ("orders_per_s", *latencies, "lateness_ms.p99"))


def memory(plan: Plan) -> Comparison:
    """Measure every actor's memory after N orders, and after ten times as many."""
    return Comparison(
        {"raytx": replace(plan, further=9 * (plan.orders + plan.warm_up))},
        "",
        ("orders_per_s", "rss_growth_most"),
    )


def recovery(plan: Plan) -> Comparison:
    return Comparison(
        {"raytx": replace(plan, kill=True)},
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


Progress = Callable[[str], None]
_DBOS = "install the extra 'bench'"


class BenchmarkOptions(NamedTuple):
    only: tuple[System, ...] = ()
    other_orders: int = 3_000
    transactions: tuple[int, ...] = (1_000_000,)
    retention_s: int = 604_800
    counts: tuple[int, ...] = (1, 2, 4)
    rate_per_s: float = 0.0


class Preparation:
    """Prepares comparisons with raytx's `plan`; `undo` removes their temporary data."""

    def __init__(
        self,
        plan: Plan,
        asked: BenchmarkOptions,
        *,
        progress: Progress,
        undo: ExitStack,
        run: Execute = execute,
    ) -> None:
        self._plan, self._asked, self._run = plan, asked, run
        self._progress, self._undo = progress, undo

    def comparison(self, name: str) -> Comparison:
        """Return the named comparison, writing its history or measuring capacity if needed."""
        makers: dict[str, Callable[[], Comparison]] = {
            "systems": self._systems,
            "history": self._history,
            "latency": self._latency,
            "shards": lambda: shards(self._plan, self._asked.counts),
            "floor": lambda: floor(self._plan),
            "memory": lambda: memory(self._plan),
            "recovery": lambda: recovery(self._plan),
        }
        if name in makers:
            return makers[name]()
        raise DefiniteError(ErrorCode.INVALID_INPUT, f"there is no benchmark {name!r}")

    def _systems(self) -> Comparison:
        if System.RAYTX in self._asked.only:
            raise DefiniteError(
                ErrorCode.INVALID_INPUT,
                "--only: the others are compared with raytx: drop it, or name another one",
            )
        others = installed(self._asked.only or OTHERS, self._progress)
        return systems(self._plan, others, self._asked.other_orders)

    def _history(self) -> Comparison:
        plan, span_ms = self._plan, self._asked.retention_s * 1_000
        scratch = tempfile.TemporaryDirectory(prefix="raytx-history-", dir=plan.scratch or None)
        root = Path(self._undo.enter_context(scratch))
        directories = {}
        for count in self._asked.transactions:
            data = root / str(count)
            size = write_history(data, count, plan=plan, span_ms=span_ms, progress=self._progress)
            self._progress(f"{count:,} transactions written, {size:,.0f} bytes on disk each")
            directories[count] = str(data)
        retaining = replace(plan, settings=[*plan.settings, f"retention_ms={span_ms}"])
        return history(retaining, directories)

    def _latency(self) -> Comparison:
        """Use half of the given capacity, or else measure it."""
        capacity = 2 * self._asked.rate_per_s
        if not capacity:
            found = self._run(self._plan)
            if not found.ok:
                raise FailedRunError(
                    f"the run that measures the capacity is not valid: {'; '.join(found.notes)}"
                )
            capacity = found.orders_per_s
            self._progress(
                f"capacity: {capacity:,.0f} orders/s at {self._plan.concurrency:,} in flight"
            )
        return latency(self._plan, capacity)


def missing(system: System) -> str:
    """Return what has to be installed before that system can run; "" if nothing."""
    found = {module: importlib.util.find_spec(module) is not None for module in ("dbos", "psycopg")}
    if system in ON_DBOS and not found["dbos"]:
        return f"{system} is left out: dbos is not installed: {_DBOS}"
    if system in ON_POSTGRES and not found["psycopg"]:
        return f"{system} is left out: psycopg is not installed: {_DBOS}"
    if system in ON_POSTGRES and find_programs() is None:
        return (
            f"{system} is left out: there is no PostgreSQL server: install the package postgresql"
        )
    return ""


def installed(systems: Iterable[System], progress: Progress) -> list[System]:
    found = []
    for system in systems:
        why = missing(system)
        if why:
            progress(why)
        else:
            found.append(system)
    return found
