"""The circuit breaker in isolation: when it opens, which probes it allows, and when it closes."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raytx.definitions.settings import BreakerPolicy
from raytx.shared_policy.circuit_breaker import (
    PROBES,
    QUIET_PROBES,
    WINDOW_MS,
    WINDOW_MS_MIN,
    Breaker,
    BreakerState,
    Cause,
)

POLICY = BreakerPolicy(failures=3, silent_ms=4_000, probe_ms=1_000)


class Watched:
    """A breaker, and the changes that it reported."""

    def __init__(self, policy: BreakerPolicy = POLICY) -> None:
        self.changes: list[tuple[bool, str]] = []
        self.breaker = Breaker(
            policy,
            lambda breaker, why: self.changes.append((breaker.state is BreakerState.OPEN, why)),
        )

    @property
    def is_open(self) -> bool:
        return self.breaker.state is not BreakerState.CLOSED

    def silence(self, transactions: int = 3, until_ms: int = 4_000, since_ms: int = 0) -> None:
        """Let the attempts of several transactions time out repeatedly."""
        for now_ms in range(since_ms, until_ms + 1, 1_000):
            for number in range(transactions):
                self.breaker.on_timeout(f"t{number}", now_ms)

    def errors(
        self, transactions: int = 3, until_ms: int = WINDOW_MS_MIN, since_ms: int = 0
    ) -> None:
        for now_ms in range(since_ms, until_ms + 1, 100):
            for number in range(transactions):
                self.breaker.on_not_serving(f"t{number}", "E_SERVICE_ERROR", now_ms)


def test_the_breaker_opens_when_several_transactions_time_out_without_any_answer() -> None:
    watched = Watched()
    watched.silence(until_ms=3_000)
    assert not watched.is_open
    watched.silence(since_ms=4_000)
    assert watched.breaker.state == BreakerState.OPEN
    assert watched.breaker.cause == Cause.SILENT
    assert watched.breaker.since_ms == 4_000
    assert watched.breaker.last_error == "no answer"
    assert [opened for opened, _ in watched.changes] == [True]


def test_timeouts_of_one_transaction_do_not_open_the_breaker() -> None:
    watched = Watched()
    watched.silence(transactions=2, until_ms=60_000)
    watched.errors(transactions=2, until_ms=60_000)
    assert not watched.changes


@pytest.mark.parametrize("word", ["on_good_answer", "on_sign_of_life"])
def test_a_slow_service_that_answers_does_not_open_the_breaker(word: str) -> None:
    watched = Watched()
    for second in range(60):
        watched.silence(transactions=50, since_ms=second * 1_000, until_ms=second * 1_000)
        # One answer every four seconds keeps the breaker closed.
        if second % 4 == 3:
            getattr(watched.breaker, word)(second * 1_000 + 500)
    assert not watched.changes


def test_the_breaker_opens_when_nearly_all_answers_in_several_bundles_are_errors() -> None:
    watched = Watched()
    watched.errors(transactions=100, until_ms=WINDOW_MS_MIN - 100)
    assert not watched.is_open
    watched.errors(since_ms=WINDOW_MS_MIN)
    assert watched.breaker.cause == Cause.FAILING
    assert watched.breaker.last_error == "E_SERVICE_ERROR"


def test_three_failures_in_four_answers_do_not_open_the_breaker() -> None:
    watched = Watched()
    for number in range(4_000):
        if number % 4:
            watched.breaker.on_not_serving(f"t{number}", "E_SERVICE_ERROR", number * 10)
        else:
            watched.breaker.on_good_answer(number * 10)
    assert not watched.changes


def test_acknowledged_commits_do_not_offset_failing_prepares() -> None:
    watched = Watched()
    for now_ms in range(0, 2_000, 10):
        watched.breaker.on_not_serving(f"t{now_ms}", "E_SERVICE_ERROR", now_ms)
        watched.breaker.on_sign_of_life(now_ms)
    assert watched.is_open


def test_earlier_successes_do_not_delay_the_opening_of_the_breaker() -> None:
    watched = Watched()
    for now_ms in range(0, 100_000, 10):
        watched.breaker.on_good_answer(now_ms)
    watched.errors(since_ms=100_000, until_ms=101_000)
    assert watched.is_open


def test_failures_of_an_earlier_window_are_forgotten() -> None:
    watched = Watched()
    # No single window contains failures of three transactions.
    for number in range(20):
        watched.breaker.on_not_serving(f"t{number}", "E_SERVICE_ERROR", number * WINDOW_MS // 2)
    assert not watched.changes


def test_setting_failures_to_zero_disables_the_breaker() -> None:
    watched = Watched(BreakerPolicy(failures=0))
    watched.silence(transactions=100, until_ms=60_000)
    watched.errors(transactions=100, until_ms=60_000)
    assert not watched.changes
    assert watched.breaker.may_send(0, finishing=False)
    assert watched.breaker.may_begin(0)


def test_an_open_breaker_allows_a_few_probes_in_each_interval() -> None:
    watched = Watched()
    watched.silence()
    allowed = [
        now_ms
        for now_ms in range(4_000, 14_000, 10)
        if watched.breaker.may_send(now_ms, finishing=False)
    ]
    assert len(allowed) == 9 * PROBES
    assert allowed[0] == 5_000
    assert watched.breaker.state is BreakerState.HALF_OPEN
    watched.breaker.on_timeout("t", 14_000)
    assert watched.breaker.state is BreakerState.OPEN


def test_commits_and_rollbacks_are_the_first_probes() -> None:
    watched = Watched()
    watched.silence()
    asked = [
        (now_ms, finishing, watched.breaker.may_send(now_ms, finishing=finishing))
        for now_ms in range(4_000, 14_000, 10)
        for finishing in (True, False)
    ]
    assert sum(may for _, finishing, may in asked if finishing) == 9 * PROBES
    assert not any(may for _, finishing, may in asked if not finishing)


def test_a_prepare_is_the_probe_if_no_commit_or_rollback_waits() -> None:
    watched = Watched()
    watched.silence()
    assert not watched.breaker.may_send(4_100, finishing=True)
    assert not watched.breaker.may_send(5_100, finishing=False)
    assert watched.breaker.may_send(4_100 + QUIET_PROBES * POLICY.probe_ms, finishing=False)


def test_a_failing_service_still_gets_commits_and_rollbacks() -> None:
    watched = Watched()
    watched.errors()
    assert all(watched.breaker.may_send(2_000, finishing=True) for _ in range(1_000))
    assert sum(watched.breaker.may_send(2_000, finishing=False) for _ in range(1_000)) == PROBES


@pytest.mark.parametrize("word", ["on_good_answer", "on_sign_of_life"])
def test_any_answer_closes_the_breaker_of_a_silent_service(word: str) -> None:
    watched = Watched()
    watched.silence()
    getattr(watched.breaker, word)(9_000)
    assert watched.changes[-1] == (
        False,
        "the service is answering again; the breaker was open for 5000 ms",
    )
    assert not watched.breaker.has_failures


def test_a_breaker_is_closed_by_consecutive_good_answers_but_not_by_acknowledgements() -> None:
    watched = Watched()
    watched.errors()
    for _ in range(10):
        watched.breaker.on_sign_of_life(2_000)
        for _ in range(PROBES - 1):
            watched.breaker.on_good_answer(2_000)
        watched.breaker.on_not_serving("t", "E_SERVICE_ERROR", 2_000)
    assert watched.is_open
    for _ in range(PROBES):
        watched.breaker.on_good_answer(3_000)
    assert not watched.is_open


def test_a_silent_service_that_answers_not_serving_counts_as_failing() -> None:
    watched = Watched()
    watched.silence()
    watched.breaker.on_not_serving("t", "E_SERVICE_ERROR", 5_000)
    assert watched.is_open is True
    assert watched.breaker.cause == Cause.FAILING


def test_a_new_transaction_serves_as_a_probe_only_if_no_pending_message_can() -> None:
    watched = Watched()
    watched.silence()
    assert not watched.breaker.may_begin(5_000)
    quiet_ms = 4_000 + QUIET_PROBES * POLICY.probe_ms
    assert [watched.breaker.may_begin(quiet_ms) for _ in range(PROBES + 1)] == [True] * PROBES + [
        False
    ]
    assert watched.breaker.may_begin(quiet_ms + POLICY.probe_ms)
    while watched.breaker.may_send(quiet_ms + 2_000, finishing=False):
        pass
    # A waiting message can serve as the probe.
    assert not watched.breaker.may_begin(quiet_ms + 3_500)


class Schedule:
    """A shard's steps, and a service that answers, fails or stays silent as the test directs."""

    def __init__(self, waiting: int, finishing: int) -> None:
        self.watched = Watched()
        self.now_ms = 10_000
        self.steps = [(f"t{n}", n < finishing) for n in range(waiting)]
        # The times at which probes were sent.
        self.sent: list[int] = []
        self.number = 0

    def second(self, answers: str) -> None:
        """Run a second: every step tries to send, and messages are answered or time out later."""
        breaker = self.watched.breaker
        late: list[str] = []
        for index, (name, finishing) in enumerate(list(self.steps)):
            now_ms = self.now_ms + 1_000 * index // max(len(self.steps), 1)
            probing = breaker.state is not BreakerState.CLOSED and not (
                finishing and breaker.cause is Cause.FAILING
            )
            if breaker.may_send(now_ms, finishing=finishing):
                self.sent += [now_ms] * probing
                self.answer(answers, name, finishing, now_ms, late)
        for name in late:
            breaker.on_timeout(name, self.now_ms + 1_000)
        self.now_ms += 1_000
        if breaker.may_begin(self.now_ms):
            self.number += 1
            self.steps.append((f"new{self.number}", False))

    def answer(
        self, answers: str, name: str, finishing: bool, now_ms: int, late: list[str]
    ) -> None:
        breaker = self.watched.breaker
        if answers == "silent":
            late.append(name)
        elif answers == "failing" and not finishing:
            breaker.on_not_serving(name, "E_SERVICE_ERROR", now_ms)
        elif finishing:
            breaker.on_sign_of_life(now_ms)
        else:
            breaker.on_good_answer(now_ms)


@settings(max_examples=150, deadline=None)
@given(
    st.integers(0, 40),
    st.integers(0, 10),
    st.lists(st.sampled_from(["good", "silent", "failing"]), max_size=40),
)
def test_the_breaker_always_closes_again_and_sends_few_probes(
    waiting: int, finishing: int, history: list[str]
) -> None:
    schedule = Schedule(waiting, min(waiting, finishing))
    for answers in history:
        schedule.second(answers)
    # No second contains more than two rounds of probes.
    for start in schedule.sent:
        assert sum(start <= sent < start + POLICY.probe_ms for sent in schedule.sent) <= 2 * PROBES
    # The service answers, and a step retries or a new transaction arrives once per second.
    for _ in range(QUIET_PROBES + PROBES + 2):
        schedule.second("good")
    assert not schedule.watched.is_open


@settings(max_examples=100, deadline=None)
@given(st.integers(1, 40), st.integers(0, 10), st.integers(1, 40))
def test_a_service_that_answers_everything_never_opens_the_breaker(
    waiting: int, finishing: int, seconds: int
) -> None:
    schedule = Schedule(waiting, min(waiting, finishing))
    for _ in range(seconds):
        schedule.second("good")
    assert not schedule.watched.changes


def test_a_good_answer_after_the_window_ends_the_counting() -> None:
    for good_ms, is_counting in ((WINDOW_MS - 1, True), (WINDOW_MS, False)):
        watched = Watched()
        watched.errors(transactions=1, since_ms=100, until_ms=100)
        watched.breaker.on_good_answer(100 + good_ms)
        assert watched.breaker.has_failures is is_counting


@pytest.mark.parametrize(("errors", "opens"), [(7, False), (8, True)])
def test_the_breaker_opens_at_four_failures_for_each_good_answer(errors: int, opens: bool) -> None:
    watched = Watched()
    for number in range(errors - 1):
        watched.breaker.on_not_serving(f"t{number}", "E_DISK", 10)
    for _ in range(2):
        watched.breaker.on_good_answer(10)
    watched.breaker.on_not_serving("last", "E_DISK", 10 + WINDOW_MS_MIN)
    assert watched.is_open == opens
    assert watched.breaker.last_error == "E_DISK"
    assert [why.split()[:3] for _, why in watched.changes] == [["8", "of", "10"]] * opens


@pytest.mark.parametrize("finishing", [False, True])
def test_each_interval_begins_on_time_and_allows_the_same_number_of_probes(finishing) -> None:
    watched = Watched()
    watched.silence()
    breaker = watched.breaker
    times = (4_999, 5_000, 5_999, 6_000)
    sent = [sum(breaker.may_send(ms, finishing=finishing) for _ in range(9)) for ms in times]
    assert sent == [0, PROBES, 0, PROBES]
    quiet_ms = 6_000 + QUIET_PROBES * POLICY.probe_ms
    times = (quiet_ms - 1, quiet_ms, quiet_ms + 999, quiet_ms + 1_000)
    assert [sum(breaker.may_begin(ms) for _ in range(9)) for ms in times] == sent
    breaker.on_sign_of_life(20_000)
    assert breaker.since_ms == 20_000
    assert "16000" in watched.changes[-1][1].split()


def test_a_reply_that_the_service_is_not_serving_ends_its_silence() -> None:
    watched = Watched()
    watched.silence(until_ms=3_000)
    watched.breaker.on_not_serving("t0", "E_DISK", 3_500)
    watched.silence(since_ms=4_000)
    assert not watched.is_open
    watched.errors(since_ms=4_000, until_ms=4_000)
    assert watched.is_open is True
    assert watched.breaker.cause == Cause.FAILING
