"""Calls that take too long are interrupted, and no others are."""

from __future__ import annotations

import bdb
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pytest

from raytx.orchestrator.time_limit import CHECKS, TimeLimit


@pytest.fixture
def limit() -> Iterator[TimeLimit]:
    """A limit of one millisecond, which a thread checks continuously."""
    made, over = TimeLimit(0.001), threading.Event()

    def check() -> None:
        while not over.is_set():
            made.check()

    thread = threading.Thread(target=check)
    thread.start()
    yield made
    over.set()
    thread.join()


def endless() -> int:
    while True:
        pass


def test_a_call_that_never_returns_is_interrupted_without_affecting_the_next_call(
    limit: TimeLimit,
) -> None:
    for number in range(1, 20):
        assert limit.run(endless) is None
        assert limit.run(lambda number=number: number) in {number, None}


def test_a_call_that_returns_just_at_the_limit_does_not_affect_later_code(limit: TimeLimit) -> None:
    ended = 0
    until_s = time.monotonic() + 1
    while time.monotonic() < until_s:

        def work() -> int:
            end_s = time.monotonic() + 0.001
            while time.monotonic() < end_s:
                pass
            return 7

        # The exception can reach this point only if `run` lets it escape.
        found = limit.run(work)
        assert found in {7, None}
        ended += found is None
    assert ended


def test_other_exceptions_reach_the_caller(limit: TimeLimit) -> None:
    with pytest.raises(ZeroDivisionError):
        limit.run(lambda: 1 // 0)


def test_the_interpreters_state_is_restored_afterwards(limit: TimeLimit) -> None:
    """Python 3.11 hangs in a traced call after an asynchronous exception was cancelled."""
    for _ in range(50):
        limit.run(endless)
        limit.run(lambda: time.sleep(0.001))
    traced = []
    before = sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: traced.append(event))
    try:
        threading.current_thread()
    finally:
        sys.setprofile(before)
    assert "call" in traced


def catches_everything() -> None:
    while True:
        try:
            endless()
        except:  # noqa: E722
            continue


def catches_everything_twice() -> None:
    while True:
        with suppress(BaseException):
            while True:
                try:
                    catches_everything()
                finally:
                    with suppress(BaseException):
                        endless()


def gives_up() -> int:
    with suppress(BaseException):
        endless()
    return 7


@pytest.mark.parametrize("work", [catches_everything, catches_everything_twice, gives_up])
def test_a_call_cannot_escape_the_time_limit_by_catching_the_interruption(
    limit: TimeLimit, work
) -> None:
    tracer = sys.gettrace()
    assert limit.run(work) is None
    assert (sys.gettrace(), sys.exception()) == (tracer, None)


def test_a_call_that_a_debugger_has_stopped_is_not_interrupted() -> None:
    limit = TimeLimit(1)

    def check_often() -> str:
        thread = threading.Thread(target=lambda: [limit.check() for _ in range(CHECKS + 1)])
        thread.start()
        thread.join()
        return "returned"

    assert limit.call(partial(Continuing().runcall, check_often)) == "returned"
    assert limit.run(check_often) is None


class Continuing(bdb.Bdb):
    def user_line(self, _frame) -> None:
        self.set_continue()
