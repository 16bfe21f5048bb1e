"""The tests of `Inbox` that take seconds of CPU time."""

from unit.orchestrator.core.flows.flow_bench import DAY_MS
from unit.orchestrator.core.flows.inbox_receive_fixtures import collect, started, value_of


def test_a_flow_can_take_all_of_its_1024_events() -> None:
    bench = started(collect)
    bench.is_checked = False
    bench.wait(3_600_000)
    for number in range(1_024):
        bench.signal(item=str(number))
        bench.tick(25)
    assert bench.said(bench.signal(item="one too many")) == ("REJECTED", "E_TOO_LARGE")
    bench.wait(DAY_MS)
    assert len(value_of(bench)) == 1_024
