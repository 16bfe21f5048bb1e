"""A mistake in a flow fails that transaction, and harms neither the others nor the shard."""

from __future__ import annotations

import asyncio
import gc

import pytest

from raytx.orchestrator.core.messages import Kind
from unit.core.flow_bench import FlowBench, approval, take

PREPARE, COMMIT, ROLLBACK, PERFORM = Kind
FAILED = ("ABORTED", "E_FLOW_FAILED")


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("has_finally", [False, True])
async def test_an_async_generator_is_not_closed_in_the_shards_event_loop(has_finally: bool) -> None:
    async def verdicts(tx):
        try:
            yield await tx.wait(approval)
        finally:
            if has_finally:
                await take(tx)

    async def reviewed(tx, _) -> None:
        async for _verdict in verdicts(tx):
            pass

    # Any such error would end a shard's process
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    bench = FlowBench(reviewed)
    assert bench.said(bench.submit()) == ("WAITING", "")
    for _ in range(4):
        gc.collect(0)
        await asyncio.sleep(0)
    assert errors == []
