"""Defines each benchmark's options, the sides that it compares, and the values that it shows."""

import importlib.util
import shutil
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, NamedTuple

from msgspec.structs import replace
from rich.console import Console
from typer import Argument, Option

from benchmarks.paired_runs import FailedRunError, execute
from benchmarks.run_plan import FLOWS, ON_DBOS, ON_POSTGRES, LoadKind, Measured, Plan, System
from benchmarks.systems.floor import write_history
from raytx.actors import shop
from raytx.orchestrator.errors import invalid_input
from raytx.orchestrator.rpc.transport import LOG_ACTOR, service_actor, shard_actor
from raytx.orchestrator.storage.engines import place_at
from raytx.testing.disk.sync_shim import temporary_shim
from raytx.testing.postgres_server import PostgresServer, find_programs

STDERR = Console(stderr=True)
THROUGHPUT = (
    *("orders_per_s", "latency_ms.p50", "latency_ms.p99", "cpu_us_per_order.total"),
    *("ray_cpu_us_per_order", "repeats_per_order", "syncs_per_order"),
)
OTHERS = (*FLOWS, System.PLAIN_RAY, *sorted(ON_DBOS))
FEW_IN_FLIGHT = 16
_USUAL = Plan()
_OTHER_ORDERS = {"recovery": 10_000, "steps": 20}
_SHOP_ACTORS = (LOG_ACTOR, shard_actor(0), *map(service_actor, shop.app.by_service))


class Comparison(NamedTuple):
    """A set of named plans that are run in alternation.

    If `base` names a plan, all results are divided by the results of that plan. The table lists
    only the `shown` values, while the JSON lists all values. The plans in `first` run once before
    the rounds, and the plans in `last` run once after the rounds.
    """

    sides: Mapping[str, Plan]
    base: str
    shown: tuple[str, ...]
    first: Mapping[str, Plan] = MappingProxyType({})
    last: Mapping[str, Plan] = MappingProxyType({})


@dataclass(frozen=True, kw_only=True)
class BenchmarkOptions:
    """The command-line options. Typer builds its flags from these fields."""

    name: Annotated[str, Argument(help="Name of the benchmark.", metavar="NAME")]
    orders: Annotated[
        int | None, Option(min=1, help=f"Measured orders per run; default: {_USUAL.orders:,}.")
    ] = None
    concurrency: Annotated[
        int, Option(min=1, help="Orders in flight; floor: orders per group commit.")
    ] = _USUAL.concurrency
    warm_up: Annotated[
        int | None, Option(min=0, help="Orders before the measured ones; default: a tenth.")
    ] = None
    rounds: Annotated[int, Option(min=1, help="Runs per side.")] = 3
    lines: Annotated[
        str,
        Option(
            metavar="MIN-MAX", help="Lines per order; '' uses the sizes measured at a real shop."
        ),
    ] = "1-3"
    seed: Annotated[int, Option(help="Seed of the orders.")] = 1
    setting: Annotated[
        list[str] | None,
        Option("--set", metavar="NAME=VALUE", help="Setting of the deployments; repeatable."),
    ] = None
    scratch: Annotated[
        str,
        Option(
            "--dir", metavar="DIR", help="Directory for temporary data; use a real disk, not tmpfs."
        ),
    ] = ""
    sync_delay_ms: Annotated[
        float | None,
        Option(min=0, max=1_000, help="Add this time to every sync; systems, latency: count them."),
    ] = None
    only: Annotated[list[System] | None, Option(help="systems: compare raytx only with these.")] = (
        None
    )
    other_orders: Annotated[
        int, Option(min=1, help="systems: number of orders for the slower systems.")
    ] = 3_000
    transactions: Annotated[
        list[int] | None, Option(min=1, help="history: transactions stored before; repeatable.")
    ] = None
    retention_s: Annotated[
        int, Option(min=1, help="history: age of the oldest transaction, and the retention.")
    ] = 604_800
    count: Annotated[
        list[int] | None, Option(min=1, max=64, help="shards: how many; repeatable.")
    ] = None
    rate: Annotated[
        float, Option(min=0, help="latency: half the capacity, in orders/s; 0: measure it first.")
    ] = 0.0
    sleepers: Annotated[int, Option(min=1, help="sleepers: number of sleeping flows.")] = 100_000
    on_postgres: Annotated[
        bool, Option("--postgres", help="sleepers: store the data in PostgreSQL.")
    ] = False
    as_json: Annotated[bool, Option("--json", help="Print one JSON object.")] = False

    @cached_property
    def plan(self) -> Plan:
        """Return the plan for raytx, from which every side's plan is derived."""
        orders = self.orders or _OTHER_ORDERS.get(self.name, _USUAL.orders)
        return Plan(
            orders=orders,
            concurrency=self.concurrency,
            warm_up=orders // 10 if self.warm_up is None else self.warm_up,
            lines=self.lines,
            seed=self.seed,
            settings=self.setting or [],
            scratch=self.scratch,
            sync_delay_ms=self.sync_delay_ms,
        )


# Each of the following functions prepares the comparison for one benchmark. The `undo` argument
# removes the benchmark's temporary data. --help shows the first line of the function's docstring.


def systems(asked: BenchmarkOptions, _undo: ExitStack) -> Comparison:
    """Compare a Flow on serializable services with raytx's other forms, plain Ray and DBOS.

    The other systems are slower, so they get fewer orders, with the same number in flight. DBOS
    with threads works on 20 orders at a time, and the remaining orders wait in its queue.
    """
    plan = asked.plan
    fewer = min(asked.plan.orders, asked.other_orders)
    slower = replace(plan, orders=fewer, warm_up=min(plan.warm_up, fewer // 10), settings=[])
    sides = {System.RAYTX.value: plan}
    for system in _others(asked, OTHERS):
        sides[system.value] = replace(plan if system in FLOWS else slower, system=system)
    base = System.SERIALIZABLE_FLOW if System.SERIALIZABLE_FLOW in sides else System.RAYTX
    return Comparison(sides, base.value, THROUGHPUT)


def floor(asked: BenchmarkOptions, _undo: ExitStack) -> Comparison:
    """Compare a deployment with one plain process that stores the same records durably."""
    sides = {"raytx": asked.plan, "floor": replace(asked.plan, system=System.FLOOR, settings=[])}
    return Comparison(sides, "floor", ("orders_per_s", "cpu_us_per_order.total"))


def history(asked: BenchmarkOptions, undo: ExitStack) -> Comparison:
    """Compare a data directory that already holds --transactions with an empty one."""
    span_ms = asked.retention_s * 1_000
    plan = _with_setting(asked.plan, f"retention_ms={span_ms}")
    sides = {"empty": plan}
    for count in asked.transactions or [1_000_000]:
        data = _directory(asked, undo)
        size = write_history(data, count, plan=plan, span_ms=span_ms, progress=progress)
        progress(f"{count:,} transactions written, {size:,.0f} bytes on disk each")
        sides[f"{count:,} before"] = replace(plan, history=str(data))
    shown = ("log_open_s", "start_s", "bytes_on_disk_per_order", "bytes_written_per_order")
    return Comparison(sides, "empty", (*THROUGHPUT, *shown))


def shards(asked: BenchmarkOptions, _undo: ExitStack) -> Comparison:
    """Compare 1, 2 and 4 shards, or the numbers of shards given by --count."""
    sides = {
        f"{count} shard{'s' if count > 1 else ''}": _with_setting(asked.plan, f"shards={count}")
        for count in asked.count or (1, 2, 4)
    }
    return Comparison(sides, next(iter(sides)), (*THROUGHPUT, "cpu_us_per_order.orchestrator"))


def latency(asked: BenchmarkOptions, _undo: ExitStack) -> Comparison:
    """Measure latency with 1 and 16 orders in flight, and in an open loop at half capacity."""
    plan = asked.plan
    rate = asked.rate
    if not rate:
        rate = _valid_run(plan).orders_per_s / 2
        progress(f"capacity: {2 * rate:,.0f} orders/s at {plan.concurrency:,} in flight")
    few = replace(plan, orders=min(plan.orders, 2_000), warm_up=min(plan.warm_up, 200))
    sides = {
        "alone": replace(few, concurrency=1),
        f"{FEW_IN_FLIGHT} in flight": replace(plan, concurrency=FEW_IN_FLIGHT),
        f"open loop, {rate:,.0f}/s": replace(plan, rate_per_s=rate),
    }
    latencies = (f"latency_ms.{name}" for name in ("mean", "p50", "p90", "p99", "p999"))
    return Comparison(
        sides, base="", shown=("orders_per_s", *latencies, "lateness_ms.p99", "syncs_per_order")
    )


def memory(asked: BenchmarkOptions, _undo: ExitStack) -> Comparison:
    """Measure each actor's resident memory after N orders and after 10 N."""
    plan = replace(asked.plan, further=9 * (asked.plan.orders + asked.plan.warm_up))
    return Comparison({"raytx": plan}, base="", shown=("orders_per_s", "rss_growth_most"))


def recovery(asked: BenchmarkOptions, _undo: ExitStack) -> Comparison:
    """Kill a shard while all orders are open, and measure the time to their outcomes."""
    shown = (
        *("open_at_kill", "kill_to_restart_s"),
        *("restart_to_last_driven_s", "restart_to_last_outcome_s", "kill_to_last_outcome_s"),
        *("restart_to_rest_s", "rss_bytes_per_open.shard-0"),
    )
    return Comparison({"raytx": replace(asked.plan, kill=True)}, base="", shown=shown)


def steps(asked: BenchmarkOptions, _undo: ExitStack) -> Comparison:
    """Compare a flow of 1,000 steps with a flow of 100 steps."""
    alone = replace(asked.plan, scenario=LoadKind.STEPS, concurrency=1)
    sides = {f"{count:,} steps": replace(alone, steps=count) for count in (100, 1_000)}
    return Comparison(sides, next(iter(sides)), ("latency_ms.p50", "cpu_us_per_order.total"))


def sleepers(asked: BenchmarkOptions, undo: ExitStack) -> Comparison:
    """Measure a load and a restart while flows are sleeping, then approve the flows."""
    with_them = replace(asked.plan, history=_location(asked, undo), sleepers=asked.sleepers)
    # The baseline first places one ordinary order for each sleeping flow of the other side.
    without = replace(asked.plan, history=_location(asked, undo), further=asked.sleepers)
    plans = {"no sleepers": without, f"{asked.sleepers:,} sleepers": with_them}

    def in_scenario(scenario: LoadKind, prefix: str) -> dict[str, Plan]:
        return {prefix + name: replace(plan, scenario=scenario) for name, plan in plans.items()}

    shown = ("orders_per_s", "latency_ms.p99", "cpu_us_per_order.total", "inquiries_per_order")
    return Comparison(
        in_scenario(LoadKind.BESIDE_SLEEPERS, ""),
        "no sleepers",
        (*shown, "start_s", *(f"rss_mb.{name}" for name in _SHOP_ACTORS)),
        first=in_scenario(LoadKind.FALL_ASLEEP, "place "),
        last=in_scenario(LoadKind.APPROVE, "approve "),
    )


_ALL = systems, floor, history, shards, latency, memory, recovery, steps, sleepers
BENCHMARKS: Mapping[str, Callable[[BenchmarkOptions, ExitStack], Comparison]] = {
    benchmark.__name__: benchmark for benchmark in _ALL
}


def progress(text: str) -> None:
    STDERR.print(f"{time.strftime('%H:%M:%S')} {text}", style="dim", highlight=False, markup=False)


def missing(system: System) -> str:
    """Return a message that names the software a system lacks, or "" if the system can run."""
    for module, needed_by in (("dbos", ON_DBOS), ("psycopg", ON_POSTGRES)):
        if system in needed_by and importlib.util.find_spec(module) is None:
            return f"{module} is not installed: install the extra 'bench'"
    if system in ON_POSTGRES and find_programs() is None:
        return "there is no PostgreSQL server: install the package postgresql"
    return ""


def _others(asked: BenchmarkOptions, known: Sequence[System]) -> list[System]:
    chosen = asked.only or known
    if System.RAYTX in chosen:
        problem = "raytx always runs as the baseline: omit it, or name another system"
        raise invalid_input(f"--only: {problem}")
    if unknown := set(chosen).difference(known):
        problem = f"this benchmark does not run on {min(unknown)}; it supports {', '.join(known)}"
        raise invalid_input(f"--only: {problem}")
    for system in filter(missing, chosen):
        progress(f"{system} is left out: {missing(system)}")
    return [system for system in chosen if not missing(system)]


def _valid_run(plan: Plan) -> Measured:
    found = execute(plan)
    if not found.ok:
        notes = "; ".join(found.notes)
        raise FailedRunError(f"the run that measures the capacity is not valid: {notes}")
    return found


def _with_setting(plan: Plan, setting: str) -> Plan:
    return replace(plan, settings=[*plan.settings, setting])


def _directory(asked: BenchmarkOptions, undo: ExitStack) -> Path:
    made = tempfile.TemporaryDirectory(prefix="raytx-bench-", dir=asked.scratch or None)
    return Path(undo.enter_context(made), "data")


def _location(asked: BenchmarkOptions, undo: ExitStack) -> str:
    if not asked.on_postgres:
        return str(_directory(asked, undo))
    slowed = None
    if asked.sync_delay_ms is not None:
        slowed = undo.enter_context(temporary_shim()).environment(delay_ms=asked.sync_delay_ms)
    url = undo.enter_context(PostgresServer(asked.scratch, environment=slowed)).url
    undo.callback(shutil.rmtree, place_at(url).path, ignore_errors=True)
    return url
