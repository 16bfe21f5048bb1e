"""Tests that no deploy makes a sleeping flow repeat, drop or change a call that it has made."""

# ruff: noqa: F811 - the tests take an imported fixture

import pytest

from system.deploy.check.hostel_releases import hostel  # noqa: F401 - a fixture

SOURCE = """
from pydantic import BaseModel
from raytx import App, Call, Event, Flow, Service, Tx

class Stay(BaseModel):
    guest: str

class Till(Service):
    name = "till"

    async def perform_refund(self, call: Call, amount: int) -> None: ...

till = Till()
left = Event("left", bool)

@Flow.define(services=[till], events=[left])
async def stay(tx: Tx, request: Stay) -> None:
    await tx.step(till.perform_refund, 50)
    await tx.wait(left)

app = App(flows=[stay])
"""


@pytest.fixture
def refunded(hostel):
    hostel.source = SOURCE
    hostel.run("ann")
    return hostel


@pytest.mark.parametrize(
    "edit", [("50)", "60)"), ("50)", '50, name="back")'), ("await tx.step(", "tx.after_commit(")]
)
def test_a_change_to_the_call_is_refused(refunded, edit) -> None:
    assert "refund" in refunded.refusal(edit)


def test_may_abort_can_be_added(refunded) -> None:
    refunded.check(("50)", "50, may_abort=True)"))
