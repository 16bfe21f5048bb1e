"""A service's `keys_kept_ms` causes no false alarm when a simulation skips days."""

from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import App, Call, Flow, Service, Tx
from raytx.testing import Simulator, Workload, given, provider_books
from samples import sample


class Rental(BaseModel):
    is_provider_down: bool = False


class ForgetfulDeposits(Service):
    name = "deposits"
    call_ms_max = 2_000
    keys_kept_ms = 6 * 3_600_000

    def prepare_take(self, call: Call, rental: Rental) -> None:
        provider_books().hold(call.reference, call.idempotency_key)

    def commit_take(self, call: Call, rental: Rental, result: None) -> None:
        provider_books().capture(call.reference, call.idempotency_key)

    def rollback_take(self, call: Call, rental: Rental, result: None) -> None:
        provider_books().release(call.reference, call.idempotency_key)

    def perform_thank(self, call: Call, rental: Rental) -> None:
        if rental.is_provider_down:
            raise ConnectionError


deposits = ForgetfulDeposits()


@Flow.define(services=[deposits], example=lambda _: Rental())
async def rent(tx: Tx, rental: Rental) -> None:
    await tx.step(deposits.prepare_take, rental)
    await tx.sleep(timedelta(days=3))
    tx.after_commit(deposits.perform_thank, rental)


app = App(flows=[rent])


def test_random_schedules_pass():
    simulator = Simulator(Workload(app, flow="rent"))
    seeds = range(sample(3, long=8))
    assert [run.violation for run in map(simulator.run, seeds) if run.violation] == []


@pytest.mark.parametrize("nth", [1, 2, 3])
def test_a_lost_answer_is_retried_before_a_scenario_skips_ahead(nth):
    scenario = given(app).submitted("rent", Rental()).provider("deposits", "lost", nth=nth)
    scenario.lasting(timedelta(days=9)).expect("COMMITTED", take="COMMITTED", thank="DONE")


def test_a_scenario_may_end_during_an_outage_that_outlasts_the_keys():
    scenario = given(app).submitted("rent", Rental(is_provider_down=True))
    scenario.lasting(timedelta(days=9)).expect("COMMITTED", take="COMMITTED")
