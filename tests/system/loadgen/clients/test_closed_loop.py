"""The driver with a client that answers at once, on a thread of its own, or not at all."""

from __future__ import annotations

import queue
import threading
import time
from collections import Counter
from typing import override

import pytest

from polling import WAIT_S
from raytx.client.handle import Outcome, OutcomeKind
from raytx.errors import DefiniteError, IndefiniteError, OverloadedError
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.clients.measurements import Times
from raytx.loadgen.workloads.baskets import Basket, Line
from raytx.loadgen.workloads.online_retail_csv import Return
from raytx.loadgen.workloads.workload import (
    RETURN_ITEMS,
    Answer,
    OrderFeed,
    SeedDataFeed,
    ShopWorkload,
)
from unit.loadgen.immediate_client import COMMITTED, ImmediateClient

SHORT = Outcome("t", "k", OutcomeKind.ABORTED, code="OUT_OF_STOCK")


class ThreadClient(ImmediateClient):
    """Answers from a thread of its own, in order, as the real client does."""

    def __init__(self, script=None):
        super().__init__(script)
        self.waiting = queue.SimpleQueue()
        self.in_flight = 0
        self.most_in_flight = 0
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self):
        while (handle := self.waiting.get()) is not None:
            self.in_flight -= 1
            super().settle(handle)

    @override
    def settle(self, handle):
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        self.waiting.put(handle)

    def close(self):
        self.waiting.put(None)
        self.thread.join()


def workload(orders, returns=()):
    made = []
    made.append(Basket("1", "17850", "France", [Line("22423", 4, 1_275)]))
    return ShopWorkload(made, orders=orders, run="run", returns=returns)


def run(client, load, concurrency=4, patience_s=60.0, **options):
    feed = OrderFeed(load)
    return Driver(
        client, feed, concurrency=concurrency, patience_s=patience_s, **options
    ).run(), feed


def test_a_client_that_answers_immediately_causes_no_recursion():
    tally, feed = run(ImmediateClient(), workload(5_000))
    assert tally.orders.outcomes == {Answer.COMMITTED: 5_000}
    assert set(feed.outcomes) == {Answer.COMMITTED}
    assert tally.latencies.get_total_count() == 5_000


def test_exactly_the_requested_number_of_orders_is_in_flight():
    client = ThreadClient()
    tally, _ = run(client, workload(500), concurrency=7)
    client.close()
    assert tally.orders.outcomes[Answer.COMMITTED] == 500
    assert client.most_in_flight <= 7
    assert Counter(client.submitted).most_common(1)[0][1] == 1


def test_aborts_are_counted_by_code():
    tally, feed = run(ImmediateClient({"run-1-1": [SHORT], "run-1-3": [SHORT]}), workload(5))
    assert tally.orders.aborted_by_code == {"OUT_OF_STOCK": 2}
    assert list(feed.outcomes) == [1, 2, 1, 2, 1]


def test_an_unknown_outcome_is_retried_with_the_same_key():
    lost = IndefiniteError("E_UNREACHABLE", "gone")
    client = ImmediateClient({"run-1-0": [lost, lost, SHORT]})
    tally, feed = run(client, workload(2))
    assert client.submitted.count("run-1-0") == 3
    assert list(feed.outcomes) == [Answer.ABORTED, Answer.COMMITTED]
    assert tally.repeats == 2


def test_refusals_cause_at_most_two_progress_reports_per_second():
    """Each refusal wakes the retry thread, but its reports and samples follow the clock."""

    class Refusing(ThreadClient):
        @override
        def answer(self, key):
            return OverloadedError("full", 1) if time.monotonic() < until_s else COMMITTED

    seen = []
    client = Refusing()
    until_s = time.monotonic() + 0.7
    tally, _ = run(
        client,
        workload(40),
        concurrency=40,
        progress=lambda tally, in_flight: seen.append(tally.repeats),
    )
    client.close()
    assert tally.orders.outcomes == {Answer.COMMITTED: 40}
    assert tally.repeats >= 80
    # Reports are due at 0.5 s, 1.0 s, perhaps 1.5 s, and at the end.
    assert len(seen) <= 4


def test_a_refusal_with_a_shorter_retry_delay_is_retried_first():
    client = ImmediateClient(
        {"run-1-0": [OverloadedError("full", 400)], "run-1-1": [OverloadedError("full", 1)]}
    )
    run(client, workload(2))
    assert client.submitted == ["run-1-0", "run-1-1", "run-1-1", "run-1-0"]


def test_the_retry_delay_of_an_overloaded_deployment_is_honoured():
    client = ImmediateClient({"run-1-0": [OverloadedError("full", 1)]})
    tally, _ = run(client, workload(1))
    assert client.submitted == ["run-1-0", "run-1-0"]
    assert tally.orders.outcomes == {Answer.COMMITTED: 1}


def test_an_invalid_input_counts_as_rejected_and_not_as_aborted():
    class Refusing(ImmediateClient):
        @override
        def submit(self, saga, data, *, key):
            raise DefiniteError("E_INVALID_INPUT", "no")

    tally, feed = run(Refusing(), workload(3))
    assert tally.orders.rejected_by_code == {"E_INVALID_INPUT": 3}
    assert set(feed.outcomes) == {Answer.REJECTED}


def test_an_outcome_stays_unknown_after_the_wait_times_out():
    tally, feed = run(
        ImmediateClient({"run-1-1": [None]}), workload(4), concurrency=1, patience_s=0.2
    )
    assert tally.orders.outcomes == {Answer.COMMITTED: 3, Answer.UNKNOWN: 1}
    assert list(feed.outcomes) == [1, 4, 1, 1]
    assert tally.latencies.get_total_count() == 4
    assert tally.censored == 1
    assert tally.ended_in_window == 3
    assert tally.latencies.get_max_value() >= 199_000


def test_the_measured_time_includes_the_wait_for_an_order_that_never_ends():
    client = ImmediateClient({"run-1-1": [None]})
    times = Times(duration_s=60, begin_ns=time.perf_counter_ns())
    ends_ns = []
    tally, _ = run(
        client, workload(40), patience_s=0.3, times=times, watch=lambda *one: ends_ns.append(one[2])
    )
    assert tally.orders.outcomes == {Answer.COMMITTED: 39, Answer.UNKNOWN: 1}
    assert tally.wall_s == tally.window_s >= max(0.3, (max(ends_ns) - times.begin_ns) / 10**9)
    assert tally.orders_per_s == 39 / tally.wall_s


def test_time_spent_waiting_for_a_hung_deployment_counts_up_to_the_duration():
    script = {f"run-1-{number}": [None] for number in range(4, 8)}
    tally, _ = run(
        ImmediateClient(script), workload(40), patience_s=0.3, times=Times(duration_s=0.4)
    )
    assert tally.orders.outcomes == {Answer.COMMITTED: 4, Answer.UNKNOWN: 4}
    assert tally.window_s == pytest.approx(0.4)
    assert tally.wall_s >= 0.3


def test_an_unanswered_order_from_the_warm_up_is_not_measured():
    tally, _ = run(
        ImmediateClient({"run-1-0": [None]}), workload(1), patience_s=0.2, times=Times(warm_up_s=60)
    )
    assert tally.orders.outcomes == {Answer.UNKNOWN: 1}
    assert tally.latencies.get_total_count() == 0
    assert tally.censored == 0


def test_returns_are_counted_separately_from_orders():
    tally, _ = run(
        ImmediateClient(),
        workload(3, [Return("C1", after=1, order=0, lines=(Line("22423", 1, 1_275),))]),
    )
    assert tally.orders.outcomes == {Answer.COMMITTED: 3}
    assert tally.by_flow[RETURN_ITEMS].outcomes == {Answer.COMMITTED: 3}
    assert tally.latencies.get_total_count() == 3


def test_watchers_see_every_outcome_with_its_times():
    seen = []
    run(
        ImmediateClient(),
        workload(3),
        watch=lambda key, began, ended: seen.append((key, began <= ended)),
    )
    assert seen == [("run-1-0", True), ("run-1-1", True), ("run-1-2", True)]


def test_a_bug_in_the_client_ends_the_run_with_its_error():
    class Broken(ImmediateClient):
        @override
        def submit(self, saga, data, *, key):
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run(Broken(), workload(3))


def test_a_feed_that_raises_ends_the_run_with_its_error():
    client = ImmediateClient({"run-books-0-0": [DefiniteError("E_UNKNOWN_SAGA", "no")]})
    with pytest.raises(DefiniteError, match="E_UNKNOWN_SAGA"):
        Driver(client, SeedDataFeed("run", [{}, {}]), concurrency=1, patience_s=60).run()
    assert client.submitted == ["run-books-0-0"]


def test_a_feed_that_fails_while_answers_arrive_ends_the_run_with_its_error():
    class Failing(OrderFeed):
        @override
        def take(self):
            if len(self.outcomes) == 5:
                raise ZeroDivisionError
            return super().take()

    client = ThreadClient()
    driver = Driver(client, Failing(workload(9)), concurrency=2, patience_s=60)
    ended = threading.Event()

    def end():
        with pytest.raises(ZeroDivisionError):
            driver.run()
        ended.set()

    threading.Thread(target=end, daemon=True).start()
    assert ended.wait(WAIT_S)
    client.close()
    assert len(client.submitted) == 5
