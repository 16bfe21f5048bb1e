"""A parked signal shows why its target does not take it now."""

import pytest

from raytx.wire.messages import Status
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench, Number, approval


async def signals_another_flow(tx, _) -> None:
    tx.signal(approval, Number(), key="other")


def answer(bench: FlowBench, status: Status, code: str) -> None:
    bench.tick(5_000)
    bench.reply(bench.sent[-1], status, code=code, message="as the target says")


@pytest.mark.parametrize(
    ("status", "code", "shown"),
    [
        (Status.NO, "E_TOO_LATE", "E_TOO_LATE"),
        (Status.ERROR, "E_UNKNOWN", "E_UNKNOWN"),
        (Status.NOT_YET, "E_OVERLOADED", "E_TIMEOUT"),
    ],
)
def test_a_lasting_refusal_replaces_the_reason_for_parking(status, code, shown) -> None:
    bench = FlowBench(signals_another_flow)
    bench.silent = {"signal"}
    bench.submit()
    answer(bench, Status.NOT_YET, "E_NOT_READY")
    bench.core.clock_step_ms = DAY_MS
    answer(bench, Status.NOT_YET, "E_NOT_READY")
    assert bench.marks() == [("signal", "E_TIMEOUT")]

    answer(bench, status, code)
    assert bench.marks() == [("signal", shown)]
    written = len(bench.records)
    answer(bench, status, code)
    assert len(bench.records) == written
