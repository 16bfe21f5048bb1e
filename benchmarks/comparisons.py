"""The benchmarks: the sides that each compares, and the values that it shows."""

import importlib.util
import shutil
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from msgspec.structs import replace

from benchmarks.paired_runs import Execute, FailedRunError, execute
from benchmarks.run_plan import ON_DBOS, ON_POSTGRES, Measured, Plan, Scenario, System
from benchmarks.systems.floor import write_history
from raytx.actors import shop
from raytx.orchestrator.errors import invalid_input
from raytx.orchestrator.rpc.transport import LOG_ACTOR, service_actor, shard_actor
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.testing.postgres_server import PostgresServer, find_programs

THROUGHPUT = (
    "orders_per_s",
    "latency_ms.p50",
    "latency_ms.p99",
    "cpu_us_per_order.total",
    "ray_cpu_us_per_order",
    "repeats_per_order",
)
OTHERS = (System.FLOW, System.PLAIN_RAY, *sorted(ON_DBOS))
ONE_IN_FLIGHT, FEW_IN_FLIGHT = 1, 16
# SmallBank's systems, and how many transactions in flight (connections) each tries
IN_FLIGHT_TRIED = {
    System.RAYTX: (64, 256, 1_024),
    System.POSTGRES: (2, 4, 8, 16, 32),
    System.POSTGRES_FUNCTIONS: (2, 4, 8, 16, 32),
}
SLEEPERS = 100_000
_SHOP_ACTORS = (LOG_ACTOR, shard_actor(0), *map(service_actor, shop.app.by_service))


class Comparison(NamedTuple):
    """Plans that run alternately, by name.

    Results are divided by those of `base`, if set. The table has the `shown` values, the JSON all.
    The plans in `first` run once before the rounds, and those in `last` once after them.
    """

    sides: Mapping[str, Plan]
    base: str
    shown: tuple[str, ...]
    first: Mapping[str, Plan] = MappingProxyType({})
    last: Mapping[str, Plan] = MappingProxyType({})


def systems(plan: Plan, others: Iterable[System], other_orders: int) -> Comparison:
    """Compare with the same order written as a flow, and with what a user might choose instead.

    The other systems are slower, so they get fewer orders, with the same number in flight. DBOS
    with threads works on 20 of them at a time; the others wait in its queue.
    """
    sides = {System.RAYTX.value: plan}
    fewer = min(plan.orders, other_orders)
    slower = replace(plan, orders=fewer, warm_up=min(plan.warm_up, fewer // 10), settings=[])
    for system in others:
        sides[system.value] = replace(plan if system is System.FLOW else slower, system=system)
    return Comparison(sides, System.RAYTX.value, THROUGHPUT)


def smallbank(plans: Iterable[Plan]) -> Comparison:
    shown = (
        "commits_per_s",
        *THROUGHPUT,
        "in_flight",
        "business_aborts",
        "conflict_aborts",
        "lock_waits_per_order",
        "lock_restarts_per_order",
    )
    return Comparison({plan.system.value: plan for plan in plans}, System.RAYTX.value, shown)


def steps(plan: Plan) -> Comparison:
    alone = replace(plan, scenario=Scenario.STEPS, concurrency=ONE_IN_FLIGHT)
    sides = {f"{count:,} steps": replace(alone, steps=count) for count in (100, 1_000)}
    return Comparison(sides, next(iter(sides)), ("latency_ms.p50", "cpu_us_per_order.total"))


def sleepers(plan: Plan, count: int, without: str, with_them: str) -> Comparison:
    """Compare loads on two data locations, which first get sleepers and ordinary orders."""
    plans = {
        "no sleepers": replace(plan, history=without, further=count),
        f"{count:,} sleepers": replace(plan, history=with_them, sleepers=count),
    }

    def in_scenario(scenario: Scenario, prefix: str) -> dict[str, Plan]:
        return {prefix + name: replace(one, scenario=scenario) for name, one in plans.items()}

    shown = ("orders_per_s", "latency_ms.p99", "cpu_us_per_order.total", "inquiries_per_order")
    return Comparison(
        in_scenario(Scenario.BESIDE_SLEEPERS, ""),
        "no sleepers",
        (*shown, "start_s", *(f"rss_mb.{name}" for name in _SHOP_ACTORS)),
        first=in_scenario(Scenario.FALL_ASLEEP, "place "),
        last=in_scenario(Scenario.APPROVE, "approve "),
    )


def floor(plan: Plan) -> Comparison:
    sides = {
        System.RAYTX.value: plan,
        System.FLOOR.value: replace(plan, system=System.FLOOR, settings=[]),
    }
    return Comparison(sides, System.FLOOR.value, ("orders_per_s", "cpu_us_per_order.total"))


def history(plan: Plan, directories: Mapping[int, str]) -> Comparison:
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
# A rate below this share of the best one is no longer noise
_FALLEN = 0.85
_DBOS = "install the extra 'bench'"


class BenchmarkOptions(NamedTuple):
    only: tuple[System, ...] = ()
    other_orders: int = 3_000
    transactions: tuple[int, ...] = (1_000_000,)
    retention_s: int = 604_800
    counts: tuple[int, ...] = (1, 2, 4)
    rate_per_s: float = 0.0
    # For each SmallBank system; without them, the fastest number is searched
    in_flight: tuple[int, ...] = ()
    sleepers: int = SLEEPERS
    on_postgres: bool = False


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
            "smallbank": self._smallbank,
            "steps": lambda: steps(self._plan),
            "sleepers": self._sleepers,
        }
        if name in makers:
            return makers[name]()
        raise invalid_input(f"there is no benchmark {name!r}")

    def _systems(self) -> Comparison:
        return systems(self._plan, self._others(OTHERS), self._asked.other_orders)

    def _others(self, known: Sequence[System]) -> list[System]:
        if System.RAYTX in self._asked.only:
            raise invalid_input(
                "--only: the others are compared with raytx: drop it, or name another one"
            )
        if unknown := set(self._asked.only).difference(known):
            raise invalid_input(
                f"--only: this benchmark does not run on {min(unknown)}; it has {', '.join(known)}"
            )
        return installed(self._asked.only or known, self._progress)

    def _smallbank(self) -> Comparison:
        plan = replace(self._plan, scenario=Scenario.SMALLBANK)
        others = self._others((System.POSTGRES, System.POSTGRES_FUNCTIONS))
        return smallbank(self._fastest(replace(plan, system=one)) for one in (plan.system, *others))

    def _fastest(self, plan: Plan) -> Plan:
        """Raise the number in flight, in short runs, until the commit rate falls."""
        tried = self._asked.in_flight or IN_FLIGHT_TRIED[plan.system]
        short = replace(plan, orders=-(-plan.orders // 4), warm_up=plan.warm_up // 4)
        rates = {tried[0]: 0.0}
        for count in tried if len(tried) > 1 else ():
            rates[count] = self._valid_run(replace(short, concurrency=count)).value("commits_per_s")
            self._progress(f"{plan.system}, {count:,} in flight: {rates[count]:,.0f} commits/s")
            if rates[count] < _FALLEN * max(rates.values()):
                break
        return replace(plan, concurrency=max(rates, key=rates.__getitem__))

    def _valid_run(self, plan: Plan) -> Measured:
        found = self._run(plan)
        if not found.ok:
            raise FailedRunError(
                f"the run that measures the capacity is not valid: {'; '.join(found.notes)}"
            )
        return found

    def _sleepers(self) -> Comparison:
        return sleepers(self._plan, self._asked.sleepers, self._location(), self._location())

    def _location(self) -> str:
        """Return a new data location that lasts for the whole comparison."""
        if not self._asked.on_postgres:
            made = tempfile.TemporaryDirectory(
                prefix="raytx-bench-", dir=self._plan.scratch or None
            )
            return str(Path(self._undo.enter_context(made), "data"))
        url = self._undo.enter_context(PostgresServer(self._plan.scratch)).url
        self._undo.callback(shutil.rmtree, place_at(url).path, ignore_errors=True)
        return url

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
        capacity = 2 * self._asked.rate_per_s
        if not capacity:
            capacity = self._valid_run(self._plan).orders_per_s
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
