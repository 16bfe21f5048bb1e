"""The tests of `open_loop.py` that need processes, sockets or real time."""

from __future__ import annotations

from raytx.loadgen.clients.arrivals import Arrivals
from raytx.loadgen.clients.open_loop import OpenLoop
from raytx.loadgen.workloads.workload import Answer
from unit.loadgen.clients.open_loop_fixtures import Client, feed


def test_phases_follow_each_other_without_a_pause():
    work = feed()
    loop = OpenLoop(Client(), work, [Arrivals(400, 1.0), Arrivals(100, 1.0)], patience_s=60.0)
    loop.run()
    first, second = (loop.seconds[number].became[Answer.COMMITTED] for number in (0, 1))
    assert 300 < first < 500
    assert 50 < second < 150
    assert sum(second.offered for second in loop.seconds) == sum(
        s.outcomes.total() for s in loop.seconds
    )
