"""A flow with attempts replays as it ran, and is parked if a deploy has moved an attempt."""

from contextlib import nullcontext, suppress

import pytest

from raytx import Abort
from raytx.wire.messages import ActKind, Kind
from unit.orchestrator.core.flows.flow_bench import FlowBench, add, approval, ship, take


@pytest.mark.parametrize("holds", [False, True])
def test_an_attempt_that_fails_on_an_event_that_had_already_arrived_replays(holds):
    async def function(tx, _):
        await tx.wait(approval, item="begin")
        with suppress(Abort):
            async with tx.attempt():
                if holds:
                    await add(tx)
                await take(tx)
                await tx.receive(approval)
                raise Abort("DECLINED")
        await ship(tx)
        await tx.wait(approval, item="end")

    bench = FlowBench(function)
    bench.submit()
    bench.signal(item="early")
    bench.signal(item="begin")
    bench.restart()
    bench.signal(item="end")
    assert bench.marks() == []
    assert {"take", "ship"}.intersection(bench.steps(Kind.COMMIT)) == {"ship"}


def declining(*, has_attempt):
    async def function(tx, _):
        with suppress(Abort):
            async with tx.attempt() if has_attempt else nullcontext():
                await add(tx)
                raise Abort("DECLINED")
        await tx.wait(approval)
        await ship(tx)

    return function


@pytest.mark.parametrize("had_attempt", [False, True])
def test_a_flow_whose_attempt_was_added_or_removed_is_parked_before_its_next_step(had_attempt):
    bench = FlowBench(declining(has_attempt=had_attempt))
    bench.submit()
    bench.restart(declining(has_attempt=not had_attempt))
    bench.signal()
    assert [code for _, code in bench.marks()] == ["E_REPLAY"]
    assert "ship" not in bench.steps(Kind.PREPARE)
    bench.restart(declining(has_attempt=had_attempt))
    bench.act(ActKind.RETRY)
    assert "ship" in bench.steps(Kind.COMMIT)


def test_a_failed_attempt_does_not_change_the_identity_of_a_later_start():
    """After a restore, another attempt may succeed, and its child must not pay a second time."""

    async def function(tx, failures):
        for number in range(failures.n + 1):
            with suppress(Abort):
                async with tx.attempt():
                    tx.start("order", {"n": 0}, key="payout")
                    if number < failures.n:
                        raise Abort("DECLINED")

    def start_after(failures):
        bench = FlowBench(function)
        bench.submit(n=failures)
        (start,) = bench.stored().decided.flow.performs
        return start.request

    assert start_after(2) == start_after(0)
