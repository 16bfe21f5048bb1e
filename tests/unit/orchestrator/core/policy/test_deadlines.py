"""At its deadline, work without a caller is parked only if it is stuck."""

from types import SimpleNamespace

import pytest

from raytx import RetryPolicy
from raytx.orchestrator.core.policy import deadlines
from raytx.orchestrator.core.policy.verdicts import KeepLocks
from raytx.wire.log_messages import Pause, Pauses
from raytx.wire.messages import Tick
from unit.orchestrator.core.flows.flow_bench import FlowBench, take


@pytest.mark.parametrize(
    ("paused", "marks"), [("stock", []), ("post", [("", "E_SERVICE_UNAVAILABLE")])]
)
def test_a_pause_during_an_attempt_is_no_sign_of_trouble(paused, marks):
    async def function(tx, _):
        await take(tx, prepare_retry=RetryPolicy(attempt_timeout_ms=60_000))

    bench = FlowBench(function)
    bench.silent = {"take"}
    bench.submit(origin=Tick("nightly", bench.now_ms + 1))
    bench.run(
        bench.core.pause(
            Pauses(1, [Pause(flow="", service=paused, who="operator", reason="", at_ms=0)]),
            bench.now_ms,
        )
    )
    bench.tick(31_000)
    assert bench.stored().decided is None
    assert bench.marks() == marks


def test_work_in_doubt_keeps_its_locks_between_two_steps():
    late = SimpleNamespace(
        order=SimpleNamespace(now_ms=60_000, standing=SimpleNamespace(is_in_doubt=True)),
        locks=SimpleNamespace(expires_ms=60_000),
        steps=[],
        waits_for_hold=False,
        has_only_resumed=False,
        is_past_deadline=False,
    )
    assert isinstance(deadlines.on_time_limit(late), KeepLocks)
