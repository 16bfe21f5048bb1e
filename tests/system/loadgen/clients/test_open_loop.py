"""The open loop against a client that answers at once, late, or not at all."""

from __future__ import annotations

import threading
import time
from itertools import pairwise

import pytest

from raytx.client.handle import Handle, Outcome, OutcomeKind
from raytx.errors import DefiniteError, IndefiniteError, OverloadedError
from raytx.loadgen.clients.arrivals import Arrivals
from raytx.loadgen.clients.measurements import Times
from raytx.loadgen.clients.open_loop import OpenLoop
from raytx.loadgen.workloads.baskets import Basket, Line
from raytx.loadgen.workloads.workload import Answer, OrderFeed, ShopWorkload

COMMITTED = Outcome("t", "k", OutcomeKind.COMMITTED)
# The relative precision of a histogram.
PRECISION = 1.01
DURATION_S = 0.4
DURATION_NS = round(DURATION_S * 1e9)


class Client:
    """Answers submit n with `answer(n)`, an outcome, error or None, and records the times."""

    def __init__(self, answer=lambda number: COMMITTED):
        self.answer = answer
        self.times = []
        self.handles = []

    def submit(self, saga, data, *, key):
        number = len(self.times)
        self.times.append(time.perf_counter())
        answer = self.answer(number)
        handle = Handle(key, number, lambda handle: handle)
        self.handles.append(handle)
        if isinstance(answer, Outcome):
            handle.settle(answer, None)
        elif answer is not None:
            handle.settle(None, answer)
        return handle


def answering_together(count, after_s):
    """Return a client that answers from another thread, some time after the last submit."""
    client = Client(lambda number: None)
    submit = client.submit

    def answer_all():
        for handle in client.handles:
            handle.settle(COMMITTED, None)

    def counted(*arguments, **options):
        handle = submit(*arguments, **options)
        if len(client.handles) == count:
            threading.Timer(after_s, answer_all).start()
        return handle

    client.submit = counted
    return client


def feed(orders=10_000):
    made = []
    made.append(Basket("1", "17850", "France", [Line("22423", 4, 1_275)]))
    return OrderFeed(ShopWorkload(made, orders=orders, run="run"))


def run(
    client, *, rate=500.0, duration=DURATION_S, seed=7, patience_s=60.0, orders=10_000, **options
):
    work = feed(orders)
    loop = OpenLoop(
        client, work, [Arrivals(rate, duration, seed)], patience_s=patience_s, **options
    )
    return loop, loop.run(), work


def percentile(counts, percent):
    values = sorted(counts.elements())
    return values[len(values) * percent // 100]


def intended(seed):
    times: list[int] = []
    run(Client(), seed=seed, watch=lambda key, began, ended: times.append(began))
    return [b - a for a, b in pairwise(times)]


def test_arrivals_depend_only_on_the_seed():
    assert intended(3) == intended(3)
    assert intended(3) != intended(4)


def test_unanswered_orders_do_not_slow_down_arrivals():
    client = Client(lambda number: None)
    _, tally, work = run(client, patience_s=0.5)
    # The expected count is 200, with a standard deviation of 14.
    assert 120 < len(client.times) < 290
    assert tally.orders.outcomes == {Answer.UNKNOWN: len(client.times)}
    assert work.outcomes.count(Answer.UNKNOWN) == len(client.times)


def test_the_latency_of_an_unanswered_order_is_the_time_waited():
    """A fifth of the orders hang; if they were omitted, p99 would show only instant answers."""
    client = Client(lambda number: None if number % 5 == 0 else COMMITTED)
    answered: list[tuple[int, int]] = []
    loop, tally, _ = run(
        client, patience_s=0.5, watch=lambda key, began, ended: answered.append((began, ended))
    )
    unknown = tally.orders.outcomes[Answer.UNKNOWN]
    assert unknown >= len(client.times) // 5
    assert tally.censored == unknown
    assert tally.latencies.get_total_count() == len(client.times)
    assert tally.latencies.get_value_at_percentile(99) >= 499_000
    slowest_us = max(ended - began for began, ended in answered) / 1_000
    assert tally.latencies.get_value_at_percentile(75) <= slowest_us * PRECISION
    assert tally.ended_in_window == sum(
        ended <= loop.begin_ns + DURATION_NS for _, ended in answered
    )
    assert sum(second.latencies_us.total() for second in tally.seconds.values()) == len(
        client.times
    )


def test_the_total_time_includes_the_wait_for_an_order_that_never_ends():
    client = Client(lambda number: None if number == 1 else COMMITTED)
    times = []
    loop, tally, _ = run(
        client,
        rate=200.0,
        duration=0.1,
        patience_s=0.5,
        watch=lambda key, began, ended: times.append(ended),
    )
    assert tally.orders.outcomes[Answer.UNKNOWN] == 1
    assert tally.wall_s >= max(0.5, (max(times) - loop.begin_ns) / 1e9)


def test_latency_counts_from_the_intended_arrival():
    """A submit that blocks for 0.2 s delays the arrivals that are due during that time."""

    def answer(number):
        if number == 10:
            time.sleep(0.2)
        return COMMITTED

    _, tally, _ = run(Client(answer))
    late = tally.latencies
    assert late.get_max_value() >= 200_000
    # 100 of the 200 orders were due while the submit was blocked.
    assert late.get_value_at_percentile(80) >= 20_000


def test_the_lateness_of_submits_is_measured():
    """The generator is late if its thread was blocked, not if the deployment is slow."""

    def answer(number):
        if number == 50:
            time.sleep(0.2)
        raise OverloadedError("full", 50)

    client = Client(answer)
    _, tally, _ = run(client, times=Times(warm_up_s=0.05))
    measured = sum(tally.lateness_us.values())
    assert len(client.times) * 0.6 < measured < len(client.times)
    assert tally.lateness_ms()["max"] >= 180
    # 100 of the 200 orders were due while the submit was blocked.
    assert percentile(tally.lateness_us, 80) >= 20_000
    slow = answering_together(50, after_s=0.31)
    intended: list[int] = []
    _, tally, _ = run(
        slow, duration=0.2, orders=50, watch=lambda key, began, ended: intended.append(began)
    )
    assert tally.latencies.get_max_value() >= 300_000
    late_ms = [
        submitted_s * 1e3 - intended_ns / 1e6
        for submitted_s, intended_ns in zip(slow.times, sorted(intended), strict=True)
    ]
    assert tally.lateness_ms()["max"] <= max(late_ms) * PRECISION


def test_refusals_are_counted_by_code_and_not_repeated():
    def answer(number):
        return OverloadedError("full", 50) if number % 2 else COMMITTED

    client = Client(answer)
    loop, tally, work = run(client)
    refused = tally.orders.rejected_by_code["E_OVERLOADED"]
    assert refused == len(client.times) // 2
    assert tally.orders.outcomes.total() == len(client.times)
    assert work.outcomes.count(Answer.REJECTED) == refused
    assert sum(second.outcomes[Answer.REJECTED] for second in loop.seconds) == refused
    assert sum(second.offered for second in loop.seconds) == len(client.times)


def test_a_refusal_raised_by_submit_is_counted_as_well():
    class Refusing(Client):
        def submit(self, saga, data, *, key):
            raise OverloadedError("full", 50)

    _, tally, _ = run(Refusing(), duration=0.1)
    assert set(tally.orders.outcomes) == {Answer.REJECTED}


def test_an_outcome_counts_in_the_second_of_its_arrival_even_if_noticed_later():
    """The thread is blocked from 0.5 s to 1.2 s; outcomes count in the second they arrived."""
    client = Client(lambda number: None)
    submit = client.submit
    timers = []

    def answered_later(saga, data, *, key):
        handle = submit(saga, data, key=key)
        timers.append(threading.Timer(0.05, handle.settle, (COMMITTED, None)))
        # The first order stays in flight until the first report.
        if len(timers) > 1:
            timers[-1].start()
        return handle

    client.submit = answered_later
    delayed = []

    def progress(tally, in_flight):
        if timers and not delayed:
            delayed.append(in_flight)
            timers[0].start()
            time.sleep(0.7)

    _, tally, _ = run(client, rate=200.0, duration=0.7, progress=progress)
    for timer in timers:
        timer.join()
    assert delayed[0] > 0
    assert tally.seconds[0].latencies_us.total() == tally.seconds[0].outcomes[Answer.COMMITTED]
    assert tally.orders.outcomes[Answer.COMMITTED] == sum(
        second.outcomes.total() for second in tally.seconds.values()
    )


def test_an_unknown_outcome_is_counted_as_unknown():
    _, tally, _ = run(Client(lambda number: IndefiniteError("E_UNREACHABLE", "gone")), duration=0.1)
    assert set(tally.orders.outcomes) == {Answer.UNKNOWN}
    assert tally.censored == tally.latencies.get_total_count() == tally.orders.outcomes.total()


def test_the_run_ends_when_answers_come_from_another_thread():
    _, tally, _ = run(answering_together(50, after_s=0.2), duration=0.2, orders=50)
    assert set(tally.orders.outcomes) == {Answer.COMMITTED}


def test_a_feed_that_is_empty_ends_the_run():
    _, tally, _ = run(Client(), orders=20, duration=5.0)
    assert tally.orders.outcomes == {Answer.COMMITTED: 20}


@pytest.mark.parametrize(
    ("rate", "duration"), [(0, 1), (-1, 1), (float("nan"), 1), (1, 0), (1, float("inf")), (1e7, 1)]
)
def test_arrivals_out_of_range_are_refused(rate, duration):
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
        Arrivals(rate, duration)


def test_the_expected_number_of_arrivals_is_high_enough():
    mean = 1_000
    standard_deviation = 31
    assert Arrivals(100, 10).expected > mean + 5 * standard_deviation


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
