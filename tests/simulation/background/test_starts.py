"""Random schedules and crash sweeps of flows that start and signal other transactions."""

import pytest

from raytx import App, Flow, Tx
from raytx.testing import Simulator, Workload, check_app, sweep
from samples import sample
from seeded.patching import Edit
from simulation import club
from simulation.clean_runs import run_clean
from simulation.club import Entry, answer, seats
from simulation.short_forms import sampled_faults
from simulation.starting_apps import ADA, app_of


def test_random_schedules_keep_every_guarantee() -> None:
    run_clean(Simulator(Workload(club.app, "enrolment")), sample(2, long=5))
    run_clean(Simulator(Workload(club.app, "enrolment"), on_disk=True), sample(1, long=2))


def test_the_sweep_crashes_at_each_point_between_the_commit_and_the_start() -> None:
    async def run(tx: Tx, entry: Entry) -> None:
        if entry != ADA:
            tx.start("parent", ADA, key="child")

    workload = Workload(app_of(run), "parent")
    books = Simulator(workload).books
    with sampled_faults():
        assert sweep(workload, books, pairs_max=0).violation is None
    # This bug makes a recovering shard believe that every start has taken effect.
    where = "raytx.orchestrator.core.state.transaction:Transaction._skip_done_steps"
    with Edit(where, "in stored.sent_steps", "in self.steps").applied():
        found = sweep(workload, books, pairs_max=0).violation
    assert found.trial.crashes
    assert "its step 'start' never took effect" in found.violation.text


@pytest.mark.parametrize("order", [("withdrawn", "answer"), ("answer", "answer", "withdrawn")])
def test_the_checks_of_raytx_test_try_every_order_of_the_events(order: tuple[str, ...]) -> None:
    async def run(tx: Tx, _: Entry) -> None:
        found = tuple([(await tx.receive(answer, club.withdrawn)).event for _ in order])
        assert found != order, "an unexpected order"

    events = [answer, club.withdrawn]
    flow = Flow(
        name="parent", input=Entry, run=run, services=[], events=events, example=club.example
    )
    workload = Workload(App(services=[seats], flows=[flow]), "parent")
    found = sweep(workload, Simulator(workload).books, pairs_max=0).violation
    assert "an unexpected order" in found.violation.text
    (report,) = (one for one in check_app(workload.app, cases=3) if one.is_flow)
    assert "an unexpected order" in str(report)
