"""A call that has waited past its step's timeout is not made."""

import pytest

from raytx import RateLimit
from raytx.wire.messages import CallTerms
from unit.actors.runtime.providers.desk import Desk, taking


@pytest.mark.parametrize(("timeout_ms", "is_called"), [(0, True), (20_000, True), (2_000, False)])
def test_a_call_that_waits_for_a_rate_limit_obeys_the_timeout(timeout_ms, is_called):
    desk = Desk(taking(0), RateLimit(1))
    # The shard does not retry a step whose time is up.
    desk.calls._reply = lambda _failures: None
    for number in range(6):
        desk.send(f"earlier{number}", 0)
    desk.send("timed", 0.1, call=CallTerms(timeout_ms=timeout_ms))
    desk.run(30)
    assert ("timed" in desk.began_s) is is_called
