"""Values that only need a conversion to their declared types."""

from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

import pytest
from pydantic import BaseModel

from raytx import App, DefiniteError, Event, Flow, RollbackOrder, Tx
from raytx.testing import given


class Tip(BaseModel):
    amount: Decimal = Decimal(0)


@dataclass
class Fee:
    amount: Decimal
    rate: float = 1


def flow_of(event, **more):
    async def run(tx: Tx, tip: Tip) -> None:
        await tx.wait(event, timeout=timedelta(days=1))

    return Flow(name="tip", input=Tip, run=run, services=[], events=[event], **more)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize(
    ("model", "body"), [(Fee, Fee(5)), (list[Fee], [Fee(5)]), (Tip, Tip.model_construct(amount=5))]
)
def test_a_scenario_accepts_an_unvalidated_event(model, body):
    event = Event("paid", model)
    scenario = given(App(services=[], flows=[flow_of(event)])).submitted("tip", {})
    scenario.signalled(event, body).expect("COMMITTED")


def test_the_rollback_order_may_be_text():
    event = Event("paid", bool)
    for order in RollbackOrder:
        assert flow_of(event, rollback_order=order.value).rollback_order is order
    for wrong in "backwards", True, []:
        with pytest.raises(DefiniteError, match="`rollback_order` must be"):
            flow_of(event, rollback_order=wrong)
