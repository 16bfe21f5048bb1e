"""The tests of `sleepers.py` that take seconds of CPU time."""

from __future__ import annotations

import pytest

from raytx.orchestrator.core.flows.sleepers import FULL_REPORT_MS
from raytx.orchestrator.core.state.open_transactions import PARKED_PER_SLOT
from raytx.wire.records import TransactionState
from unit.orchestrator.core.flows.flow_bench import FlowBench, approval, flow_of, take

SLOTS = 64
CROWDED_SAGAS = 6
# More than fit into the largest quota, a quarter of the slots, even if they are all parked.
FLOWS_PER_SAGA = SLOTS // 4 * PARKED_PER_SLOT + 12


async def healthy(tx, _) -> None:
    await tx.wait(approval)


async def buggy(tx, _) -> None:
    await tx.wait(approval)
    raise KeyError


async def stuck(tx, _) -> None:
    await tx.wait(approval)
    await take(tx)


@pytest.mark.parametrize("function", [buggy, stuck])
def test_sagas_that_fill_their_wake_quotas_do_not_delay_other_sagas(function) -> None:
    bench = FlowBench(healthy, open_max=SLOTS)
    bench.is_checked = False
    names = [f"crowd{number}" for number in range(CROWDED_SAGAS)]
    bench.other_flows = [flow_of(function, name=name) for name in names]
    bench.restart()
    bench.submit()
    keys = {f"{name}/{number}": name for name in names for number in range(FLOWS_PER_SAGA)}
    for key, name in keys.items():
        bench.submit(key, saga=name)
    bench.silent = {"take"}
    for key in keys:
        bench.signal(key=key)
    bench.tick(FULL_REPORT_MS + 1_000)
    assert bench.core.crowded == names
    bench.signal()
    assert bench.stored().state is TransactionState.COMMITTED
    bench.other_flows = [flow_of(healthy, name=name) for name in names]
    if function is buggy:
        bench.restart()
    bench.silent = set()
    bench.wait(0)
    bench.tick(20_000)
    assert {bench.stored(key).state for key in keys} == {TransactionState.COMMITTED}
    assert bench.core.crowded == []
