"""A step's `timeout` aborts a background transaction in an outage, and parks it after a bug."""

import pytest

from integration.garage_app import Rental
from integration.set_ups import SET_UPS, deployed
from polling import WAIT_S, until
from raytx import TransactionQuery

pytestmark = pytest.mark.gate_on_postgres

OUTAGES = ["garage.car", "garage.van", "http_429.car", "http_500.car"]
BUG = "garage.bus"


def parked(client):
    return [one.key for one in client.transactions(TransactionQuery(parked=True)).answer()]


@pytest.mark.parametrize("set_up", SET_UPS[:2])
def test_only_a_bug_outlasts_the_timeout(set_up, request):
    with deployed("integration.garage_app:app", set_up, request) as client:
        for handler in [*OUTAGES, BUG]:
            client.start("rent", Rental(handler=handler), key=handler).answer()
        until(lambda: BUG in parked(client))
        for handler in OUTAGES:
            outcome = client.lookup(key=handler).outcome(timeout_s=WAIT_S)
            assert (handler, outcome.status, outcome.code) == (handler, "ABORTED", "E_TIMEOUT")
