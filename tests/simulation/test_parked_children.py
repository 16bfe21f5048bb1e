"""A started flow whose rerun changes a request is parked, and the simulated operator cancels it."""

from datetime import timedelta
from unittest.mock import patch

from pydantic import BaseModel

from raytx import App, Flow, SerializableService, Service, State, StepError, Tx
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.records import Parked
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.operator import SimulatedOperator

SEEDS_MAX = 1_000


class Order(BaseModel):
    number: int


class Prices(SerializableService):
    name = "prices"

    def transact_quote(self, state: State, order: Order) -> int:
        return state.get("price", 5)


class Till(Service):
    name = "till"

    def prepare_charge(self, state: State, amount: int) -> None: ...

    def commit_charge(self, state: State, amount: int, result: None) -> None: ...

    def rollback_charge(self, state: State, amount: int, result: None) -> None: ...


async def bill(tx: Tx, order: Order) -> None:
    try:
        amount = await tx.step("prices.quote", order, timeout=timedelta(milliseconds=40))
    except StepError:
        amount = 9
    await tx.step("till.charge", amount)


async def place(tx: Tx, order: Order) -> None:
    tx.start("bill", order, key=f"bill-{order.number}")


services = Prices(), Till()
flows = [
    Flow(
        name=run.__name__, input=Order, run=run, services=services, example=lambda n: {"number": n}
    )
    for run in (place, bill)
]


def test_a_flow_that_is_parked_for_a_changed_request_is_no_violation() -> None:
    simulator, parked = (
        Simulator(Workload(App(services, flows), "place")),
        SimulatedOperator._parked,
    )
    codes = []

    def observed(operator, record: Parked) -> None:
        codes.append(record.code)
        parked(operator, record)

    options = Options(transactions=4, spread_ms=300, phase_ms=600, kills=4, delay_ms=30)
    with patch.object(SimulatedOperator, "_parked", observed):
        for seed in range(SEEDS_MAX):
            assert simulator.run(seed, options).violation is None, seed
            if ErrorCode.FINGERPRINT in codes:
                break
    assert ErrorCode.FINGERPRINT in codes
