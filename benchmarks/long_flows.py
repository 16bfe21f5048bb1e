"""Flows with many steps, used to check that a flow's cost grows only linearly with its length.

A flow may have at most 256 stages, so these flows put four steps into each stage.
"""

from contextlib import closing
from functools import partial

from pydantic import BaseModel

from benchmarks import inspection
from benchmarks.orders import place_all
from benchmarks.run_plan import Measured, Plan, data_directory
from benchmarks.systems.raytx import deploy, metered
from raytx import App, Flow, Service, State, Tx
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.loadgen.workloads.workload import Work
from raytx.orchestrator.storage.engines import place_at

STEPS_PER_STAGE = 4
APP = "benchmarks.long_flows:app"


class Count(BaseModel):
    count: int


class Counter(Service):
    name = "counter"

    def prepare_add(self, state: State, request: Count) -> Count:
        state["count"] = count = state.get("count", 0) + request.count
        return Count(count=count)

    def commit_add(self, state: State, request: Count, result: Count) -> None:
        """Do nothing, because the prepare has already added the amount."""

    def rollback_add(self, state: State, request: Count, result: Count) -> None:  # noqa: ARG002
        state["count"] -= request.count


counter = Counter()


async def count_up(tx: Tx, steps: Count) -> None:
    for first in range(0, steps.count, STEPS_PER_STAGE):
        stage = range(min(STEPS_PER_STAGE, steps.count - first))
        await tx.gather(*(tx.step(counter.prepare_add, Count(count=1)) for _ in stage))


app = App([counter], [Flow(name="count_up", input=Count, run=count_up, services=[counter])])


def run(plan: Plan) -> Measured:
    flows = plan.warm_up + plan.orders
    works = [Work(n, "count_up", f"flow-{n}", {"count": plan.steps}) for n in range(flows)]
    with data_directory(plan) as data:
        with deploy(plan, data, APP) as client:
            place_all(client, works[: plan.warm_up], plan.concurrency)
            drive = partial(place_all, client, works[plan.warm_up :], plan.concurrency)
            _, measured = metered(client, drive)
        inspection.check_audit(measured, data, app)
        inspection.check_outcomes(measured, plan.orders)
        with closing(StoreReader(place_at(data).read_service(counter.name))) as store:
            adds_up = store.state().get("count") == flows * plan.steps
    measured.require(adds_up, "the counter does not add up")
    return measured
