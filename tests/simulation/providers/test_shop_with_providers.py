"""The shop with providers in the simulator: its handlers under crashes and lost messages."""

from __future__ import annotations

import pytest

from raytx import App
from raytx.testing import Simulator, Workload, check_app, explore, given
from samples import sample
from simulation.shop_with_providers import strict_shop

SEEDS = sample(8, long=20)


@pytest.fixture
def app() -> App:
    return strict_shop()


@pytest.mark.parametrize("saga", ["place_order", "return_items"])
def test_no_schedule_leaves_money_held(app: App, saga: str) -> None:
    found = explore(Simulator(Workload(app, saga)), range(SEEDS))
    assert found.violation is None, found.violation
    assert min(found.committed, found.aborted) > SEEDS / 4


def test_a_payment_whose_answer_is_late_is_undone(app: App) -> None:
    order = app.flow_named("place_order").example(0)
    given(app).submitted("place_order", order, cancelled_ms=1_500).provider("cards", "late").expect(
        "ABORTED", "E_CANCELLED", authorize="ROLLED_BACK", reserve="ROLLED_BACK"
    )


def test_the_services_keep_the_contract(app: App) -> None:
    sizes = sample({"examples": 4, "cases": 3}, long={"cases": 20})
    for report in check_app(app, services=["cards", "notification"], **sizes):
        assert report.ok, report
