"""The search for the capacity against deployments whose capacity is known."""

from __future__ import annotations

import io
from array import array
from pathlib import Path

import pytest
from rich.console import Console

from raytx.errors import DefiniteError
from raytx.loadgen.capacity_search import find_capacity
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.load_plan import LoadPlan
from raytx.loadgen.place import PlacedOrders
from raytx.loadgen.workloads.workload import Answer


class Deployment:
    """Answers in 10 ms up to its capacity and in 1 s above it; degrades after some runs."""

    def __init__(
        self, knee, *, closed=None, refuses=False, keeps_up=True, worse_after=1_000, stalls=False
    ):
        self.knee = knee
        self.closed = closed or knee
        self.refuses = refuses
        self.keeps_up = keeps_up
        self.worse_after = worse_after
        self.stalls = stalls
        self.plans = []
        self.slower = 0.9

    def run(self, plan):
        self.plans.append(plan)
        if len(self.plans) == self.worse_after:
            self.knee *= self.slower
        offered = self.closed if plan.arrivals is None else plan.arrivals.rate_per_s
        window_s = (
            (plan.duration_s or 0)
            if plan.arrivals is None
            else plan.arrivals.duration_s - plan.warm_up_s
        )
        beyond = offered > self.knee
        told = int(offered * window_s * (0.8 if beyond and not self.keeps_up else 1))
        stalled = self.stalls and plan.arrivals is None
        tally = Tally(
            window_s=window_s,
            ended_in_window=0 if stalled else told,
            wall_s=window_s * 2 if stalled else window_s,
        )
        tally.by_flow["place_order"].add(Answer.COMMITTED, "", told)
        if beyond and self.refuses:
            tally.by_flow["place_order"].add(Answer.REJECTED, "E_OVERLOADED", 5)
        late = beyond and not self.refuses and self.keeps_up
        tally.record(array("q", [1_000_000 if late else 10_000] * 100), 0, warm=True)
        return PlacedOrders(tally)


def search(deployment, bound=50.0, **values):
    plan = LoadPlan(data=Path("data"), app="a:b", capacity_p99_ms=bound, **values)
    return find_capacity(plan, bound, deployment.run, Console(file=io.StringIO()))


@pytest.mark.parametrize(
    "deployment",
    [
        Deployment(1_000),
        Deployment(1_000, refuses=True),
        Deployment(1_000, keeps_up=False),
        Deployment(1_000, closed=9_000),
        Deployment(1_000, closed=700),
        Deployment(40, closed=9_000),
        Deployment(1_000, stalls=True),
    ],
)
def test_the_capacity_is_found_by_raising_the_rate(deployment):
    found = search(deployment)
    assert deployment.knee / 1.06 <= found.rate_per_s <= deployment.knee
    last = found.steps[-1]
    assert last.holds
    # The last run is the one that is reported
    assert last.rate_per_s == found.rate_per_s
    assert found.model_dump()["steps"][0]["rate_per_s"] == 0.0
    assert found.model_dump()["steps"][-1]["holds"] is True


@pytest.mark.parametrize("closed", [2, 30])
def test_the_capacity_is_found_even_if_low_concurrency_limited_the_closed_loop(closed):
    found = search(Deployment(20_000, closed=closed))
    assert 20_000 / 1.06 <= found.rate_per_s <= 20_000
    assert len(found.steps) <= 24


def test_a_search_that_finds_no_limit_is_refused():
    with pytest.raises(
        DefiniteError, match="--p99-ms: p99 is within 50 ms even at 1,000,000 orders/s"
    ):
        search(Deployment(10_000_000, closed=1_000))


def test_a_rate_that_fails_its_confirmation_is_lowered():
    known = Deployment(1_000)
    steps = len(search(known).steps)
    # The deployment degrades at the run that confirms the rate.
    found = search(Deployment(1_000, worse_after=steps))
    assert found.steps[-2].holds is False
    assert found.rate_per_s <= 900


def test_search_steps_last_the_requested_time():
    deployment = Deployment(100)
    search(deployment, duration_s=3.0, warm_up_s=2.0)
    closed, *opened = deployment.plans
    assert closed.duration_s == 3.0
    assert closed.warm_up_s == 2.0
    assert closed.arrivals is None
    assert {plan.arrivals.duration_s for plan in opened} == {5.0}
    assert len({plan.arrivals.seed for plan in opened}) == len(opened)
    for plan in deployment.plans:
        plan.check()


def test_search_steps_have_no_warm_up_unless_requested():
    deployment = Deployment(100)
    search(deployment, warm_up_s=0.0)
    assert {plan.warm_up_s for plan in deployment.plans} == {0.0}


def test_a_rate_without_any_outcome_fails():
    deployment = Deployment(1_000)
    deployment.run = lambda plan: PlacedOrders(Tally(window_s=1.0, wall_s=1.0))
    with pytest.raises(DefiniteError, match="ms even at 2 orders/s"):
        search(deployment)


def test_a_step_is_long_enough_to_have_a_p99():
    deployment = Deployment(10, closed=20)
    found = search(deployment)
    assert 9 < found.rate_per_s <= 10
    assert min(plan.arrivals.expected for plan in deployment.plans[1:]) >= 100


def test_a_latency_bound_that_no_rate_meets_is_refused():
    with pytest.raises(DefiniteError, match="ms even at 2 orders/s"):
        search(Deployment(1_000), bound=5.0)


def test_a_rate_that_passed_only_once_is_not_reported_as_the_capacity():
    steps = len(search(Deployment(4)).steps)
    deployment = Deployment(4, worse_after=steps)
    deployment.slower = 0.1
    with pytest.raises(DefiniteError, match="ms even at 2 orders/s"):
        search(deployment)
    assert deployment.plans[-1].arrivals.rate_per_s >= 2


class Aborting(Deployment):
    """Aborts the orders above its capacity at once, and refuses a share of them at any rate."""

    def __init__(self, knee, code, refused_share=0.0, refusal="OUT_OF_STOCK"):
        super().__init__(10 * knee, closed=3 * knee)
        self.limit = knee
        self.code = code
        self.refused_share = refused_share
        self.refusal = refusal

    def run(self, plan):
        placed = super().run(plan)
        counts = placed.tally.by_flow["place_order"]
        surplus = max(0, counts.committed - int(self.limit * placed.tally.window_s))
        refused = int((counts.committed - surplus) * self.refused_share)
        counts.add(Answer.COMMITTED, "", -surplus - refused)
        counts.add(Answer.ABORTED, self.code, surplus)
        counts.add(Answer.ABORTED, self.refusal, refused)
        return placed


@pytest.mark.parametrize(
    "deployment",
    [
        Aborting(400, "E_TIMEOUT"),
        Aborting(400, "TOO_BUSY"),
        Aborting(400, "E_TIMEOUT", refused_share=0.2),
        Aborting(400, "E_TIMEOUT", refused_share=0.5, refusal="SIMULATED_DECLINE"),
    ],
)
def test_a_rate_at_which_the_load_makes_orders_abort_does_not_hold(deployment):
    assert 400 / 1.06 <= search(deployment).rate_per_s <= 400 * 1.02


@pytest.mark.parametrize("code", ["E_TIMEOUT", "TOO_BUSY"])
def test_a_search_in_which_every_order_aborts_names_the_code(code):
    deployment = Aborting(40, code)
    deployment.limit = 0
    with pytest.raises(DefiniteError, match=f"abort even at 2 orders/s, mostly with {code}"):
        search(deployment)
