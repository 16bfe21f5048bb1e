"""Find the highest arrival rate at which a deployment keeps its p99 latency within a bound."""

from collections.abc import Callable
from dataclasses import replace
from math import inf, sqrt
from typing import Final

from rich.console import Console

from raytx.errors import invalid_input
from raytx.loadgen.clients.arrivals import RATE_MAX, Arrivals
from raytx.loadgen.load_plan import LoadPlan
from raytx.loadgen.place import PlacedOrders
from raytx.loadgen.results.schema import CapacityResult, RateResult
from raytx.loadgen.workloads.workload import Answer

# The measured duration of each step, unless --duration is given.
STEP_S: Final = 5.0
# The search ends when the lowest failing rate is within 5 % of the highest passing rate.
SEARCH_RATIO: Final = 1.05
# If a rate fails its confirmation run, the search multiplies the rate by this factor.
RETRY_FACTOR: Final = 0.95
RATE_MIN: Final = 2.0
# Each step places at least this many orders, because a p99 of fewer orders is meaningless.
ORDERS_MIN: Final = 100
# The number of arrivals may fall this many standard deviations below its expected value.
DEVIATIONS: Final = 3
Run = Callable[[LoadPlan], PlacedOrders]


def find_capacity(plan: LoadPlan, p99_ms_max: float, run: Run, console: Console) -> CapacityResult:
    """Find the rate by bisection, then confirm it in one final run.

    The search starts at half the throughput of a closed loop. The plan's duration and warm-up apply
    to each step of the search. The callback `run` runs one load, with its own seed data, and waits
    for that load to finish.

    Raises:
        DefiniteError: E_INVALID_INPUT when no rate, or every rate, is within the bound.
    """
    search = _Search(plan, p99_ms_max, run, console)
    low = 0.0
    high = inf
    rate = search.closed_loop() / 2
    while low == 0 or high / low > SEARCH_RATIO:
        if search.holds(rate):
            low = rate
        else:
            high = rate
        if low == 0:
            rate = high / 2
        elif high == inf:
            rate = low * 2
        else:
            rate = sqrt(low * high)
        rate = _checked(rate, p99_ms_max)
    while not search.holds(low):
        low = _checked(low * RETRY_FACTOR, p99_ms_max)
    return CapacityResult(p99_ms_max=p99_ms_max, rate_per_s=round(low, 1), steps=search.steps)


def _checked(rate: float, p99_ms_max: float) -> float:
    if rate < RATE_MIN:
        raise invalid_input(
            f"--p99-ms: p99 is above {p99_ms_max:g} ms even at {RATE_MIN:g} orders/s: raise "
            "--p99-ms"
        )
    if rate > RATE_MAX:
        raise invalid_input(
            f"--p99-ms: p99 is within {p99_ms_max:g} ms even at {RATE_MAX:,} orders/s: lower "
            "--p99-ms"
        )
    return rate


class _Search:
    def __init__(self, plan: LoadPlan, p99_ms_max: float, run: Run, console: Console) -> None:
        self.steps: list[RateResult] = []
        self._p99_ms_max = p99_ms_max
        self._run = run
        self._console = console
        self._step_s = STEP_S if plan.duration_s is None else plan.duration_s
        self._plan = replace(plan, capacity_p99_ms=None, duration_s=None)

    def closed_loop(self) -> float:
        """Return the throughput of a closed loop, which approximates the deployment's maximum."""
        placed = self._run(replace(self._plan, duration_s=self._step_s))
        step = self._record(0.0, placed)
        tally = placed.tally
        # If the step ended during its warm-up, use the rate over the whole run.
        overall = tally.orders.outcomes.total() / tally.wall_s if tally.wall_s else 0.0
        return max(RATE_MIN, step.told_per_s, overall)

    def holds(self, rate_per_s: float) -> bool:
        seed = self._plan.seed + len(self.steps)
        arrivals = Arrivals(
            rate_per_s, self._plan.warm_up_s + max(self._step_s, ORDERS_MIN / rate_per_s), seed
        )
        return self._record(rate_per_s, self._run(replace(self._plan, arrivals=arrivals))).holds

    def _record(self, rate_per_s: float, placed: PlacedOrders) -> RateResult:
        tally = placed.tally
        counts = tally.orders
        refused = counts.outcomes[Answer.REJECTED] + counts.outcomes[Answer.UNKNOWN]
        p99_ms = tally.latency_ms()["p99"]
        expected = rate_per_s * tally.window_s
        least = expected - DEVIATIONS * sqrt(expected) - 1
        kept_up = tally.ended_in_window > 0 and tally.ended_in_window >= least
        step = RateResult(
            rate_per_s=round(rate_per_s, 1),
            told_per_s=round(tally.orders_per_s, 1),
            p99_ms=p99_ms,
            refused=refused,
            holds=bool(rate_per_s) and not refused and kept_up and p99_ms <= self._p99_ms_max,
        )
        self.steps.append(step)
        what = f"{rate_per_s:,.0f}/s" if rate_per_s else "closed loop"
        verdict = ""
        if rate_per_s:
            verdict = ", holds" if step.holds else ", too high"
        self._console.print(
            f"capacity: {what}: {step.told_per_s:,.0f} orders/s, p99 {p99_ms:,.1f} ms, "
            f"{refused:,} refused{verdict}",
            highlight=False,
            soft_wrap=True,
        )
        return step
