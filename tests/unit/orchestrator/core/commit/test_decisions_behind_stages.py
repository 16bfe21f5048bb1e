"""Flows that must not abort, and reach their deadline while a stage is on its way to the log."""

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import StepError
from raytx.orchestrator.core.effects import ReplyTo
from raytx.wire.messages import ActKind, ActRequest, Kind, OutcomeStatus
from unit.orchestrator.core.flows.function_bench import bench_of, step


async def sleeps(tx, _):
    await step(tx, "left: put a 1", name="gate")
    await tx.sleep(timedelta(hours=1))
    await step(tx, "right: put b 1")


def late_behind_stage(function, *, act=None):
    """Retry a flow after a failover, and delay the stage after its step "gate" for too long."""
    bench = bench_of(function, deadline_ms=3_000)
    bench.holds = lambda _: True
    bench.submit("it", it=[])
    bench.fail_over(external="right")
    bench.hold("it", "gate")
    bench.retry("it")
    bench.is_log_slow = True
    if act is not None:
        request = ActRequest(
            number=0,
            kind=act,
            transaction=bench.ids["it"],
            who="operator",
            reason="again",
            at_ms=bench.now_ms,
        )
        bench.run(bench.core.act(ReplyTo("it", 0), request, bench.now_ms))
    bench.release()
    bench.wait(3_500)
    bench.let_log_catch_up()
    return bench


def wake(bench):
    bench.now_ms += 3_600_000
    due = bench.log.due(bench.core.poll_sleepers(bench.now_ms).due)
    bench.run(bench.core.wake(due, bench.now_ms))


def test_a_cancel_ahead_of_the_sleep_is_sent_again():
    bench = late_behind_stage(sleeps, act=ActKind.CANCEL)
    assert bench.outcomes["it"].status is OutcomeStatus.RETRY
    assert any(one.is_hold for one in bench.stores["left"].lock_rows())


def test_a_cancel_ahead_of_a_stage_releases_the_locks():
    async def function(tx, _):
        await step(tx, "left: put a 1", name="gate")
        await step(tx, "provider: pay")

    bench = late_behind_stage(function, act=ActKind.CANCEL)
    bench.wait(500)
    assert bench.said("it") == "E_TIMEOUT"
    assert bench.outcomes["it"].applied is True
    assert bench.stores["left"].lock_rows() == []


def test_the_step_that_the_stage_abandons_is_rolled_back():
    async def function(tx, _):
        with suppress(StepError):
            await tx.gather(reserve(tx))
        await step(tx, "provider: other", name="other")

    async def reserve(tx):
        await step(tx, "provider: reserve", name="reserve")
        await step(tx, "left: need x", name="gate")

    bench = late_behind_stage(function)
    bench.retry("it")
    bench.wait(500)
    assert bench.appends[-1][0].decision.name == "COMMIT"
    assert bench.core.open_count == 0
    assert Kind.ROLLBACK in [one.kind for _, one in bench.sent if one.step == "reserve"]


def test_a_flow_that_has_reached_its_sleep_is_not_parked():
    bench = late_behind_stage(sleeps)
    wake(bench)
    assert bench.events.count("parked") == 1
    assert bench.state("left") == {"a": 1}
    assert bench.state("right") == {"b": 1}


@pytest.mark.parametrize("act", [None, ActKind.RETRY])
def test_a_flow_that_is_parked_after_its_part_keeps_its_changes(act):
    async def function(tx, _):
        await step(tx, "left: put a 1")
        await step(tx, "provider: pay", name="gate")
        await step(tx, "right: put b 1")

    bench = late_behind_stage(function, act=act)
    assert bench.events.count("parked") == 2
    assert any(one.is_hold for one in bench.stores["left"].lock_rows())
    bench.retry("it")
    assert bench.state("left") == {"a": 1}
    assert bench.state("right") == {"b": 1}
