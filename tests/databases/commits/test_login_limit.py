"""The limit on a login follows the times that earlier logins have taken."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from raytx.lending.silence import login_limit
from raytx.lending.silence.login_limit import LoginLimit


@pytest.fixture
def log_in(monkeypatch):
    """Return a function that logs in to one server, and returns the limit of that attempt."""
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(login_limit, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    limit = LoginLimit()

    def attempt(seconds, *, fails=False):
        outcome = pytest.raises(ConnectionError) if fails else nullcontext()
        with outcome, limit.attempt() as limit_s:
            clock.now_s += seconds
            if fails:
                raise ConnectionError
        return limit_s

    return attempt


def test_the_first_login_is_patient_and_a_quick_one_shortens_the_next(log_in):
    assert [log_in(0.1), log_in(0.1), log_in(0.1)] == [60, 5, 5]


def test_a_server_that_is_always_slow_keeps_a_margin(log_in):
    assert [log_in(8), log_in(8), log_in(8)] == [60, 24, 24]


def test_each_timeout_lengthens_the_next_attempt_up_to_a_minute(log_in):
    log_in(0.1)
    limits = [log_in(60, fails=True) for _ in range(14)]
    assert limits == [*range(5, 61, 5), 60, 60]
    assert [log_in(0.1), log_in(0.1)] == [60, 5]


def test_a_refused_connection_changes_nothing(log_in):
    assert [log_in(0.01, fails=True), log_in(0.1)] == [60, 60]
    assert [log_in(0.01, fails=True), log_in(0.1)] == [5, 5]


def test_a_second_host_that_answers_after_the_first_has_hung_does_not_raise_the_limit(log_in):
    log_in(0.1)
    assert [log_in(5.1), log_in(5.1)] == [5, 5]
