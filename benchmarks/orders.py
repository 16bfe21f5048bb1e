"""The orders of a run, which are the same for every system, and the drivers that place them."""

from collections.abc import Callable, Sequence

from benchmarks.run_plan import Measured, Plan
from raytx.loadgen.clients.arrivals import Arrivals
from raytx.loadgen.clients.closed_loop import Driver, Port
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.clients.open_loop import OpenLoop
from raytx.loadgen.workloads.retail import make_baskets, parse_lines
from raytx.loadgen.workloads.workload import (
    Answer,
    NumberedFeed,
    SeedDataFeed,
    Work,
    Workload,
    new_run,
)

PATIENCE_S = 120.0
SEED_CONCURRENCY = 8
WEEK_MS = 7 * 24 * 3_600_000
PERCENTILES = {"p50": 50.0, "p90": 90.0, "p99": 99.0, "p999": 99.9}
LATENESS = {"p99": 99.0, "max": 100.0}

Progress = Callable[[Tally, int], None]


def workload_of(plan: Plan) -> Workload:
    count = plan.warm_up + arriving(plan) + plan.further
    return Workload(
        make_baskets(count, plan.seed, parse_lines(plan.lines or None)), orders=count, run=new_run()
    )


def arriving(plan: Plan) -> int:
    """Return how many measured orders to prepare; in an open loop some more than will arrive."""
    return _arrivals(plan).expected if plan.rate_per_s else plan.orders


class OrderRange:
    """A range of a workload's orders, in sequence; a driver's `Feed`."""

    def __init__(self, workload: Workload, first: int, count: int) -> None:
        self._workload, self._next, self._end = workload, first, first + count

    def take(self) -> Work | None:
        if self._next == self._end:
            return None
        self._next += 1
        return self._workload.work(self._next - 1)

    def again(self, number: int) -> Work:
        return self._workload.work(number)

    def settle(self, number: int, answer: Answer, code: str) -> None:
        """Do nothing: the tally counts the outcomes."""


def place(
    port: Port,
    workload: Workload,
    first: int,
    count: int,
    concurrency: int,
    *,
    progress: Progress | None = None,
) -> Tally:
    feed = OrderRange(workload, first, count)
    return Driver(
        port, feed, concurrency=concurrency, patience_s=PATIENCE_S, progress=progress
    ).run()


def place_all(port: Port, works: Sequence[Work], concurrency: int) -> Tally:
    """Place transactions of any sagas, each of which counts as an order."""
    feed = NumberedFeed(lambda number: works[number]._replace(number=number), len(works))
    sagas = frozenset(work.saga for work in works)
    return Driver(
        port, feed, concurrency=concurrency, patience_s=PATIENCE_S, orders_are=sagas
    ).run()


def measure(
    port: Port, workload: Workload, plan: Plan, *, progress: Progress | None = None
) -> Tally:
    if not plan.rate_per_s:
        return place(port, workload, plan.warm_up, plan.orders, plan.concurrency, progress=progress)
    feed = OrderRange(workload, plan.warm_up, arriving(plan))
    return OpenLoop(port, feed, [_arrivals(plan)], patience_s=PATIENCE_S, progress=progress).run()


def latency_ms(tally: Tally) -> dict[str, float]:
    values = {
        name: tally.latencies.get_value_at_percentile(at) / 1_000
        for name, at in PERCENTILES.items()
    }
    return values | {"mean": tally.latencies.get_mean_value() / 1_000}


def counts_of(tally: Tally) -> tuple[int, int]:
    """Return the number of orders with an outcome, and of committed ones."""
    counts = tally.orders.outcomes
    return counts[Answer.COMMITTED] + counts[Answer.ABORTED], counts[Answer.COMMITTED]


def expected_outcomes(plan: Plan, tally: Tally) -> int:
    """Return how many orders must have an outcome: in an open loop, all that arrived."""
    return tally.orders.outcomes.total() if plan.rate_per_s else plan.orders


def lateness_ms(tally: Tally) -> dict[str, float]:
    """Return how late an open loop submitted after the intended arrivals; else nothing."""
    return (
        {f"lateness_ms.{name}": tally.lateness_ms(at) for name, at in LATENESS.items()}
        if tally.lateness_us
        else {}
    )


def _arrivals(plan: Plan) -> Arrivals:
    return Arrivals(plan.rate_per_s, plan.orders / plan.rate_per_s, plan.seed)


def warm_up(port: Port, workload: Workload, plan: Plan) -> int:
    feed = SeedDataFeed(workload.run, workload.seed_inputs())
    Driver(port, feed, concurrency=SEED_CONCURRENCY, patience_s=PATIENCE_S).run()
    if not plan.warm_up:
        return 0
    return counts_of(place(port, workload, 0, plan.warm_up, plan.concurrency))[1]


def summarize(tally: Tally, cpu_us_per_order: dict[str, float]) -> Measured:
    count, committed = counts_of(tally)
    return Measured(
        ok=True,
        orders=count,
        committed=committed,
        wall_s=tally.wall_s,
        latency_ms=latency_ms(tally),
        cpu_us_per_order=cpu_us_per_order,
    )
