"""Tallies: what they measure, how they add up, and warm-up and duration of both loops."""

from __future__ import annotations

import pickle
import threading
import time
from array import array
from types import SimpleNamespace
from typing import override

import pytest

from raytx.client.handle import Handle, Outcome, OutcomeKind
from raytx.loadgen.clients import closed_loop, loop
from raytx.loadgen.clients.arrivals import Arrivals
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.clients.measurements import LATENCY_US_MAX, Second, Tally, Times, sum_tallies
from raytx.loadgen.clients.open_loop import OpenLoop
from raytx.loadgen.load import describe
from raytx.loadgen.workloads.baskets import Basket, Line
from raytx.loadgen.workloads.workload import Answer, OrderFeed, ShopWorkload
from unit.loadgen.immediate_client import ImmediateClient

COMMITTED = Outcome("t", "k", OutcomeKind.COMMITTED)
LATENCIES = (900, 1_000, 1_500, 5_000, 44_000, 1_000_000)


@pytest.fixture
def clock(monkeypatch):
    """A clock for the closed loop that only the test advances."""
    made = SimpleNamespace(now_ns=7 * 10**8, sleep=lambda _: None)
    made.perf_counter_ns = lambda: made.now_ns
    for module in (closed_loop, loop):
        monkeypatch.setattr(module, "time", made)
    return made


class Slow:
    """Answers each submit after a while, from a timer's thread."""

    def __init__(self, after_s=0.02):
        self.after_s = after_s
        self.times = []

    def submit(self, saga, data, *, key):
        self.times.append(time.perf_counter())
        handle = Handle(key, 0, lambda handle: handle)
        threading.Timer(self.after_s, handle.settle, (COMMITTED, None)).start()
        return handle


def feed(orders=100_000):
    made = []
    made.append(Basket("1", "17850", "France", [Line("22423", 4, 1_275)]))
    return OrderFeed(ShopWorkload(made, orders=orders, run="run"))


def tally(answer=Answer.COMMITTED, second=0, warm=True):
    made = Tally(
        wall_s=second + 1.0, window_s=1.0, ended_in_window=len(LATENCIES), repeats=1, censored=2
    )
    made.by_flow["place_order"].add(answer, "CODE", len(LATENCIES))
    made.record(array("q", LATENCIES), second, warm=warm)
    made.seconds[second].outcomes[answer] = len(LATENCIES)
    made.seconds[second].in_flight = 3
    made.seconds[second].offered = 8
    made.record_lateness(array("q", [500, 2_000]))
    return made


def test_latencies_keep_three_significant_digits():
    made = tally()
    assert made.latencies.get_total_count() == len(LATENCIES)
    for percent, latency_us in zip((16, 33, 50, 66, 83, 100), LATENCIES, strict=True):
        assert made.latencies.get_value_at_percentile(percent) == pytest.approx(
            latency_us, rel=0.001
        )
    assert made.seconds[0].percentile_ms(50) == pytest.approx(1.5, rel=0.01)
    made.record(array("q", [0, -5, LATENCY_US_MAX * 2]), 0, warm=True)
    assert made.latencies.get_max_value() == pytest.approx(LATENCY_US_MAX, rel=0.001)
    assert Second().percentile_ms(99) is None
    assert Tally().lateness_ms() == {}


@pytest.mark.parametrize("power", [7, 10, 16, 20])
def test_the_percentiles_of_each_second_are_within_one_percent(power):
    """The worst case within a power of two is just below its second bucket boundary."""
    for bits in (6, 7):
        worst_us = 2**power + 2 ** (power - bits) - 1
        made = Tally()
        made.record(array("q", [worst_us]), 0, warm=False)
        shown_us = made.seconds[0].percentile_ms(99) * 1_000
        assert worst_us * 0.99 <= shown_us <= worst_us


def test_an_order_from_the_warm_up_appears_only_in_the_per_second_statistics():
    made = tally(warm=False)
    assert made.latencies.get_total_count() == 0
    assert made.seconds[0].percentile_ms(100) == pytest.approx(1_000, rel=0.01)


def test_tallies_add_up_across_processes():
    parts = [tally(), tally(Answer.ABORTED, second=1), tally(Answer.REJECTED, second=1)]
    carried = pickle.loads(pickle.dumps(parts))
    for whole in (sum_tallies(parts), sum_tallies(carried)):
        assert whole.orders.outcomes == {Answer.COMMITTED: 6, Answer.ABORTED: 6, Answer.REJECTED: 6}
        assert whole.orders.aborted_by_code == {"CODE": 6}
        assert whole.orders.rejected_by_code == {"CODE": 6}
        assert whole.latencies.get_total_count() == 18
        assert whole.latencies.get_value_at_percentile(100) == pytest.approx(1_000_000, rel=0.001)
        assert whole.wall_s == 2.0
        assert whole.ended_in_window == 18
        assert whole.repeats == 3
        assert whole.orders_per_s == 18.0
        assert whole.censored == 6
        assert whole.lateness_us.total() == 6
        assert min(whole.lateness_us) / 1_000 == pytest.approx(0.5, rel=0.001)
        assert whole.lateness_ms()["max"] == pytest.approx(2.0, rel=0.001)
        assert whole.seconds[1].outcomes == {Answer.ABORTED: 6, Answer.REJECTED: 6}
        assert whole.seconds[1].in_flight == 6
        assert whole.seconds[1].offered == 16
        assert whole.seconds[0].latencies_us.total() == 6


def test_progress_reports_get_a_copy_of_the_counts():
    made = tally()
    shown = made.for_progress()
    made.by_flow["place_order"].add(Answer.ABORTED, "NEW", 1)
    made.by_flow["return_items"].add(Answer.COMMITTED, "")
    assert shown.orders.outcomes == {Answer.COMMITTED: 6}
    assert shown.by_flow.keys() == {"place_order"}
    made.seconds[0].outcomes[Answer.ABORTED] += 1
    assert shown.seconds[0].outcomes == {Answer.COMMITTED: 6}
    seen = []
    Driver(
        Slow(),
        feed(8),
        concurrency=1,
        patience_s=60,
        progress=lambda tally, in_flight: seen.append(tally),
    ).run()
    assert len({id(counts) for one in seen for counts in one.by_flow.values()}) == len(seen)


def test_other_transactions_do_not_count_as_orders():
    made = Tally(frozenset({"transfer", "transfer_back"}))
    for saga in ("transfer", "transfer_back", "open_accounts"):
        made.by_flow[saga].add(Answer.COMMITTED, "", 2)
    assert made.orders.outcomes == {Answer.COMMITTED: 4}


def test_a_closed_loop_ends_in_time_and_measures_after_its_warm_up(clock):
    class Client(ImmediateClient):
        @override
        def settle(self, handle):
            clock.now_ns += 20 * 10**6
            super().settle(handle)

    times = Times(warm_up_s=0.3, duration_s=0.9)
    made = Driver(Client(), feed(), concurrency=1, patience_s=60, times=times).run()
    assert made.orders.outcomes == {Answer.COMMITTED: 45}
    assert made.latencies.get_total_count() == 30
    assert made.window_s == 0.6
    assert made.ended_in_window == 31
    assert sum(second.outcomes.total() for second in made.seconds.values()) == 45


def test_an_open_loop_measures_only_the_orders_that_arrive_after_the_warm_up():
    arrivals = Arrivals(200, 1.0)
    ends_ns = []
    loop = OpenLoop(
        Slow(),
        feed(),
        [arrivals],
        patience_s=60,
        times=Times(warm_up_s=0.5),
        watch=lambda _key, _began_ns, ended_ns: ends_ns.append(ended_ns),
    )
    made = loop.run()
    offsets_ns = list(arrivals.offsets())
    window = range(5 * 10**8, 10**9 + 1)
    assert made.window_s == 0.5
    assert made.latencies.get_total_count() == sum(at in window for at in offsets_ns)
    assert made.ended_in_window == sum(at - loop.begin_ns in window for at in ends_ns)
    assert made.orders.outcomes[Answer.COMMITTED] == len(offsets_ns)
    assert (
        sum(second.offered for second in made.seconds.values())
        == made.orders.outcomes[Answer.COMMITTED]
    )


def test_drivers_can_begin_together():
    begin_ns = time.perf_counter_ns() + 200_000_000
    client = Slow()
    driver = Driver(client, feed(2), concurrency=1, patience_s=60, times=Times(begin_ns=begin_ns))
    driver.run()
    assert client.times[0] * 1e9 >= begin_ns == driver.begin_ns


def test_ticks_fall_on_half_seconds(clock):
    recorder = loop.Loop(None, None, patience_s=60)
    recorder._begin(Times())
    ticks_ms = []
    # A late tick does not delay the following ones
    for elapsed_ms in (100, 499, 730, 999, 1_000, 1_499, 1_500):
        clock.now_ns = recorder.begin_ns + elapsed_ms * 10**6
        ticks_ms += [elapsed_ms] if recorder._tick() else []
    assert ticks_ms == [730, 1_000, 1_500]


def test_the_progress_line_shows_rate_latency_reasons_and_recoveries():
    made = tally(Answer.ABORTED)
    done, line = describe(made, 7, 100, 2)
    assert done == 6
    assert (
        line == "6 of 100: 0 committed/s, p50 1.5 p99 999.4 ms, 0 committed, 6 aborted (CODE 6), "
        "7 in flight, 2 recovered"
    )
    assert describe(Tally(), 0, None, 0)[1] == "0, 0 committed, 0 aborted, 0 in flight"
