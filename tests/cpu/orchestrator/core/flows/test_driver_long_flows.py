"""The tests of `driver.py` that take seconds of CPU time."""

from __future__ import annotations

from datetime import timedelta

import pytest

from raytx.wire.records import TransactionState
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench, take


@pytest.mark.parametrize("waits", [1_024, 1_025])
def test_a_flow_may_wait_1024_times(waits: int) -> None:
    async def sleeps(tx, _) -> None:
        await take(tx)
        for _ in range(waits):
            await tx.sleep_until(tx.now + timedelta(days=1))

    bench = FlowBench(sleeps)
    bench.submit()
    for _ in range(waits):
        bench.wait(DAY_MS)
    messages = [one.message.partition(":")[0] for one in bench.stored().parked]
    assert (bench.stored().state, messages) == (
        (TransactionState.COMMITTED, [])
        if waits == 1_024
        else (TransactionState.PREPARING, ["a flow has at most 1024 waits and sleeps"])
    )
