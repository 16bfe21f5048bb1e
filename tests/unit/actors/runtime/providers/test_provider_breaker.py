"""Only the provider's health opens its circuit breaker, not a few steps that keep failing."""

from __future__ import annotations

import pytest

from raytx.actors.runtime.providers.provider import Provider
from raytx.definitions.settings import BreakerPolicy


class ServerError(Exception):
    status = 500


class Traffic:
    def __init__(self):
        self.now_s = 0.0
        self.provider = Provider("cards", BreakerPolicy(), lambda: self.now_s)

    def fail(self, transactions, error):
        """Simulate one second in which each transaction is retried once."""
        self.now_s += 1
        for transaction in transactions:
            self.provider.failed(transaction, error, "failed")

    def admitted(self, count):
        """Count how many new transactions may call the provider; those calls succeed."""
        admitted = sum(self.provider.may_begin() for _ in range(count))
        for _ in range(admitted):
            self.provider.answered()
        return admitted


STUCK = [f"stuck-{number}" for number in range(40)]
ERRORS = pytest.mark.parametrize("error", [ServerError(), TimeoutError(), ConnectionResetError()])


@ERRORS
def test_steps_that_always_fail_do_not_keep_the_breaker_open_after_an_outage(error):
    traffic = Traffic()
    for _ in range(5):
        traffic.fail(STUCK, error)
    assert traffic.admitted(10) == 3
    for _ in range(60):
        traffic.fail(STUCK, error)
        assert traffic.admitted(5) == 5


@ERRORS
def test_failures_among_successes_do_not_open_the_breaker(error):
    traffic = Traffic()
    for second in range(1, 60):
        traffic.fail(STUCK[: 2 * second], error)
        assert traffic.admitted(4) == 4


@ERRORS
def test_a_second_outage_reopens_the_breaker(error):
    traffic = Traffic()
    traffic.fail(STUCK, error)
    assert traffic.admitted(5) == 5
    for second in range(20):
        traffic.fail([*STUCK, *(f"new-{number}" for number in range(second))], error)
    assert traffic.admitted(10) == 3


def outage(seconds):
    """Simulate an outage in which the breaker opens and all probes fail for a given time."""
    traffic = Traffic()
    for _ in range(4):
        traffic.fail(STUCK, ServerError())
    for second in range(seconds):
        traffic.fail([f"probe-{second}-{number}" for number in range(3)], ServerError())
    return traffic


def test_retries_of_the_steps_that_opened_the_breaker_do_not_count_as_failed_probes():
    traffic = outage(0)
    for _ in range(60):
        traffic.fail(STUCK, ServerError())
        assert not traffic.provider.is_down()
    assert traffic.admitted(10) == 3


def test_the_provider_counts_as_down_after_ten_failed_probes_until_it_answers():
    assert not outage(3).provider.is_down()
    traffic = outage(4)
    assert traffic.provider.is_down()
    traffic.provider.answered()
    assert not traffic.provider.is_down()


def test_probes_that_failed_a_while_ago_do_not_count():
    traffic = outage(4)
    traffic.now_s += 3
    assert not traffic.provider.is_down()
    traffic.fail(["another"], ServerError())
    assert not traffic.provider.is_down()
