"""Shared by the tests of `Inbox` in tests/unit and tests/cpu."""

from datetime import timedelta

from raytx import Event, WaitTimeout
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, approval, flow_of, take

veto = Event("veto", Number)
HOUR = timedelta(hours=1)
ZERO = timedelta()


def started(function) -> FlowBench:
    bench = FlowBench(flow_of(function, events=[approval, veto]))
    bench.submit()
    return bench


def value_of(bench: FlowBench):
    decided = bench.stored().decided
    assert decided.code == ""
    assert decided.message == ""
    return bench.flow.read_value(decided.flow.value)


async def collect(tx, _):
    await tx.sleep(HOUR)
    found = []
    try:
        while True:
            got = await tx.receive(approval, veto, timeout=HOUR)
            found.append(f"{got.event} {got.item} {got.body.n}")
            if got.body.n == 2:
                await take(tx)
    except WaitTimeout:
        return found
