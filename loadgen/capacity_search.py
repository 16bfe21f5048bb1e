"""Find the highest arrival rate at which a deployment commits its orders within a p99 bound."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from math import inf, sqrt
from typing import Final

from rich.console import Console

from raytx.actors.runtime.under_test.fault_injection import SIMULATED_DECLINE
from raytx.errors import invalid_input
from raytx.loadgen.clients.arrivals import RATE_MAX, Arrivals
from raytx.loadgen.clients.measurements import Tally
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
# At a rate that holds, the load may make this share of the orders abort.
ABORTED_SHARE_MAX: Final = 0.01
# The rate at which the search learns how many orders the app refuses regardless of the load.
CALM_RATE: Final = 10.0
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
        rate = search.checked(rate)
    while not search.holds(low):
        low = search.checked(low * RETRY_FACTOR)
    return CapacityResult(p99_ms_max=p99_ms_max, rate_per_s=round(low, 1), steps=search.steps)


class _Search:
    def __init__(self, plan: LoadPlan, p99_ms_max: float, run: Run, console: Console) -> None:
        self.steps: list[RateResult] = []
        self._p99_ms_max = p99_ms_max
        self._run = run
        self._console = console
        self._step_s = STEP_S if plan.duration_s is None else plan.duration_s
        self._plan = replace(plan, capacity_p99_ms=None, duration_s=None)
        self._usual_refusals: float | None = None
        # The commonest code, if the last step has failed through its aborts.
        self._abort_code = ""

    def checked(self, rate: float) -> float:
        """Return the next rate, or raise E_INVALID_INPUT if the search has left its range."""
        bound = f"{self._p99_ms_max:g} ms"
        if rate < RATE_MIN and self._abort_code:
            raise invalid_input(
                f"--find-capacity: too many orders abort even at {RATE_MIN:g} orders/s, mostly "
                f"with {self._abort_code}: run with --rate to see the outcomes"
            )
        if rate < RATE_MIN:
            raise invalid_input(
                f"--p99-ms: p99 is above {bound} even at {RATE_MIN:g} orders/s: raise --p99-ms"
            )
        if rate > RATE_MAX:
            raise invalid_input(
                f"--p99-ms: p99 is within {bound} even at {RATE_MAX:,} orders/s: lower --p99-ms"
            )
        return rate

    def closed_loop(self) -> float:
        """Return the throughput of a closed loop, which approximates the deployment's maximum."""
        placed = self._run(replace(self._plan, duration_s=self._step_s))
        step = self._record(0.0, placed)
        tally = placed.tally
        # If the step ended during its warm-up, use the rate over the whole run.
        overall = tally.orders.outcomes.total() / tally.wall_s if tally.wall_s else 0.0
        return max(RATE_MIN, step.told_per_s, overall)

    def holds(self, rate_per_s: float) -> bool:
        placed = self._open_loop(rate_per_s)
        if self._usual_refusals is None and _refused_share(placed.tally) > ABORTED_SHARE_MAX:
            self._console.print(f"capacity: counting the app's refusals at {CALM_RATE:g}/s")
            self._usual_refusals = _refused_share(self._open_loop(CALM_RATE).tally)
            # The last run becomes the result, so it must be the one that is judged.
            placed = self._open_loop(rate_per_s)
        return self._record(rate_per_s, placed).holds

    def _open_loop(self, rate_per_s: float) -> PlacedOrders:
        seed = self._plan.seed + len(self.steps)
        arrivals = Arrivals(
            rate_per_s, self._plan.warm_up_s + max(self._step_s, ORDERS_MIN / rate_per_s), seed
        )
        return self._run(replace(self._plan, arrivals=arrivals))

    def _aborts_too_many(self, tally: Tally) -> bool:
        """An app may answer an overload with a code of its own, so its refusals must not rise."""
        orders = tally.orders
        usual = self._usual_refusals or 0.0
        samples = 1 / ORDERS_MIN + 1 / (orders.decided or 1)
        noise = DEVIATIONS * sqrt(usual * (1 - usual) * samples)
        rise = max(0.0, _refused_share(tally) - usual - noise)
        errors = sum(count for code, count in _aborts(tally).items() if code.startswith("E_"))
        has_only_aborts = bool(_aborts(tally)) and not orders.committed
        return has_only_aborts or errors / (orders.decided or 1) + rise > ABORTED_SHARE_MAX

    def _record(self, rate_per_s: float, placed: PlacedOrders) -> RateResult:
        tally = placed.tally
        counts = tally.orders
        refused = counts.outcomes[Answer.REJECTED] + counts.outcomes[Answer.UNKNOWN]
        p99_ms = tally.latency_ms()["p99"]
        expected = rate_per_s * tally.window_s
        least = expected - DEVIATIONS * sqrt(expected) - 1
        kept_up = tally.ended_in_window > 0 and tally.ended_in_window >= least
        has_aborts = self._aborts_too_many(tally)
        self._abort_code = _aborts(tally).most_common(1)[0][0] if has_aborts else ""
        is_served = not refused and not has_aborts and kept_up
        step = RateResult(
            rate_per_s=round(rate_per_s, 1),
            told_per_s=round(tally.orders_per_s, 1),
            p99_ms=p99_ms,
            refused=refused,
            aborted=counts.outcomes[Answer.ABORTED],
            holds=bool(rate_per_s) and is_served and p99_ms <= self._p99_ms_max,
        )
        self.steps.append(step)
        what = f"{rate_per_s:,.0f}/s" if rate_per_s else "closed loop"
        verdict = ""
        if rate_per_s:
            verdict = ", holds" if step.holds else ", too high"
        self._console.print(
            f"capacity: {what}: {tally.committed_per_s:,.0f} committed/s, p99 {p99_ms:,.1f} ms, "
            f"{step.aborted:,} aborted, {refused:,} refused{verdict}",
            highlight=False,
            soft_wrap=True,
        )
        return step


def _aborts(tally: Tally) -> Counter[str]:
    """Return the aborts that the load may have caused. A bug fails the run at any rate."""
    found = tally.orders.aborted_by_code - tally.bugs
    del found[SIMULATED_DECLINE]
    return found


def _refused_share(tally: Tally) -> float:
    """Return the share of the orders that aborted with one of the app's own codes."""
    refused = sum(count for code, count in _aborts(tally).items() if not code.startswith("E_"))
    return refused / (tally.orders.decided or 1)
