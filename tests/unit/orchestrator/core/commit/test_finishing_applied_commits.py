"""APPLIED is enough for the outcome, but a transaction ends only when its commits are synced."""

from __future__ import annotations

import pytest

from raytx.wire.messages import Status
from unit.orchestrator.core.chain_bench import ChainBench, saga_of

# A shard repeats an applied message within this time.
TICK_MS = 250
ORDER = ["left: put a 1", "right: put b 2"]


def finishes(bench: ChainBench) -> list[tuple[str, bool]]:
    sent = [(service, one) for service, one in bench.sent if one.kind and one.attempt]
    return sorted((service, one.locks.may_skip_sync) for service, one in sent)


def is_synced(bench: ChainBench) -> bool:
    return all(store.tables.is_synced for store in bench.stores.values())


@pytest.mark.parametrize("kind", ["flow", "saga"])
@pytest.mark.parametrize("last", [ORDER[1], "right: need z"])
def test_the_outcome_precedes_the_syncs_and_the_end_follows_them(kind, last) -> None:
    bench = ChainBench(saga_of("saga", "left", "right"))
    bench.submit(kind, order=[ORDER[0], last])
    assert bench.outcomes["order"].applied
    assert (is_synced(bench), bench.log.open_count) == (False, 1)
    bench.wait(TICK_MS)
    assert (is_synced(bench), bench.log.open_count) == (True, 0)
    assert finishes(bench) == [("left", False), ("left", True), ("right", False), ("right", True)]
    assert set(bench.events) <= {"aborted"}


def test_a_lost_acknowledgement_is_asked_for_again() -> None:
    bench = ChainBench()
    bench.submit(order=ORDER)
    bench.loses = lambda reply: reply.status is Status.ACK
    bench.wait(TICK_MS)
    assert bench.log.open_count == 1
    bench.loses = lambda _: False
    bench.wait(5_000)
    assert bench.log.open_count == 0


def test_a_compensating_service_keeps_its_syncs() -> None:
    bench = ChainBench()
    bench.submit(order=[ORDER[0], "provider: pay"])
    assert finishes(bench) == [("left", True), ("provider", False)]


def test_rollbacks_are_synced_at_once_if_a_compensation_may_wait_for_them() -> None:
    bench = ChainBench()
    bench.submit(order=["provider: pay", "left: need z"])
    assert bench.said("order") == "MISSING"
    assert bench.log.open_count == 0


def test_the_services_sync_in_turn() -> None:
    bench = ChainBench()
    seen = set()
    bench.submit(order=ORDER)
    for _ in range(0, TICK_MS, 50):
        bench.wait(50)
        seen.add(sum(bench.stores[name].tables.is_synced for name in ("left", "right")))
    assert seen >= {1, 2}
