"""Flows with a thousand steps or waits: they finish, and a wake does not replay them."""

from __future__ import annotations

import pytest

from raytx.orchestrator.core.flows import resident_flows
from raytx.orchestrator.definitions.saga import decode_plain
from raytx.orchestrator.wire.messages import Kind
from raytx.orchestrator.wire.records import Woken
from unit.orchestrator.core.flows.flow_bench import FlowBench, approval, take

STARTS: list[str] = []


async def collects(tx, order) -> list[int]:
    STARTS.append(tx.transaction)
    found = []
    for number in range(order.n):
        found.append((await tx.wait(approval, item=str(number))).n)
        if number % 10 == 0:
            await take(tx)
    return found


def test_a_loop_of_1024_steps_commits() -> None:
    async def loops(tx, _) -> None:
        for _ in range(1_024):
            await take(tx)

    bench = FlowBench(loops)
    bench.is_checked = False
    assert bench.said(bench.submit()) == ("COMMITTED", "")
    assert len(bench.steps(Kind.COMMIT)) == 1_024


@pytest.mark.parametrize("order", [range(60), range(59, -1, -1), [*range(30, 60), *range(30)]])
def test_a_long_flow_is_replayed_only_after_a_restart(order) -> None:
    bench = FlowBench(collects)
    bench.submit(n=60)
    for count, number in enumerate(order):
        bench.signal(number, item=str(number))
        if count == 40:
            bench.restart()
    bench.tick(5_000)
    assert decode_plain(bench.answers[bench.lookup()].value) == list(range(60))
    assert STARTS.count(bench.id()) <= resident_flows.STAGES_MIN + 2
    assert sum(one.known_events is None for one in bench.records if isinstance(one, Woken)) <= 9
    assert {one.known_events for one in bench.stored().flow.wakes} == {None}
    STARTS.clear()


def test_flows_evicted_from_the_cache_are_replayed_and_can_be_cancelled(monkeypatch) -> None:
    monkeypatch.setattr(resident_flows, "FLOWS_MAX", 1)
    bench = FlowBench(collects)
    for key in "ab":
        bench.submit(key, n=20)
    for number in range(19):
        for key in "ab":
            bench.signal(number, key, item=str(number))
    assert STARTS.count(bench.id("a")) == 20
    assert bench.said(bench.cancel("b")) == ("ABORTED", "E_CANCELLED")
    bench.signal(19, "a", item="19")
    assert decode_plain(bench.answers[bench.lookup("a")].value) == list(range(20))
    assert len(bench.steps(Kind.ROLLBACK)) == len(bench.steps(Kind.COMMIT)) == 2
    STARTS.clear()
