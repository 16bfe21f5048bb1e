"""Calls that compute for too long are interrupted at a safe place, and no others are."""

from __future__ import annotations

import bdb
import copy
import gc
import logging
import sys
import threading
import time
import traceback
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf

import pytest
from loguru import logger

from raytx.app_code import cpu_limit, interruption
from raytx.app_code.cpu_limit import CpuLimit
from raytx.app_code.time_limit import TookTooLongError
from raytx.limits import clipped
from samples import sample

SECONDS = 0.01


@pytest.fixture
def limit(monkeypatch):
    """A limit that a thread checks continuously, and that grants no extra time to a first call."""
    monkeypatch.setattr(cpu_limit, "FIRST_S_MIN", 0)
    # Elapsed time is counted in checks, which are fifty times as frequent here as usual.
    monkeypatch.setattr(cpu_limit, "WAIT_S_MAX", inf)
    # The finalizers of earlier tests' garbage would fail if they ran at the limit of a recursion.
    gc.collect()
    made = CpuLimit()
    over = threading.Event()

    def check() -> None:
        while not over.wait(0.002):
            made.check()

    thread = threading.Thread(target=check)
    thread.start()
    tracer = sys.gettrace()
    yield made
    over.set()
    thread.join()
    assert sys.gettrace() == tracer
    assert sys.exception() is None


def endless() -> int:
    while True:
        pass


def compute(seconds: float) -> int:
    until_s = time.thread_time() + seconds
    while time.thread_time() < until_s:
        pass
    return 7


def recursion(depth: int = 200) -> int:
    return recursion(depth - 1) + recursion(depth - 1) if depth else 0


def calls_a_library() -> None:
    tree = [[{"leaf": [number]} for number in range(30)] for _ in range(30)]
    while True:
        copy.deepcopy(tree)


def calls_raytx() -> None:
    while True:
        clipped("text")


def is_called_by_a_library() -> int:
    return max(count(), key=lambda number: -number)


def generates() -> int:
    return sum(0 for _ in count())


@pytest.mark.parametrize(
    "work", [endless, recursion, calls_a_library, calls_raytx, is_called_by_a_library, generates]
)
def test_a_call_that_never_returns_is_interrupted_without_affecting_the_next_call(limit, work):
    for number in range(3):
        with pytest.raises(TookTooLongError) as caught:
            limit.call(SECONDS, work)
        assert "test_cpu_limit.py, line" in caught.value.where
        assert limit.call(10, lambda number=number: number) == number


@pytest.mark.parametrize(
    "body",
    [
        "while True: pass",
        "while True: continue",
        "exec('while True: pass')",
        "while True: time.sleep(0.02)",
        "try:\n  while True: pass\n finally:\n  while True: pass",
        "try: work()\n except Exception: work()\n work()",
    ],
)
def test_every_form_of_endless_loop_is_interrupted(limit, monkeypatch, body) -> None:
    monkeypatch.setattr(cpu_limit, "WAIT_S_MAX", 0.5)
    module = {"time": time}
    depth = sys.getrecursionlimit()
    exec(compile(f"def work():\n {body}", __file__, "exec"), module)
    with pytest.raises(TookTooLongError):
        limit.call(1_000, module["work"])
    assert sys.getrecursionlimit() == depth


def test_a_recursion_cannot_use_up_the_frames_that_its_interruption_needs(limit, monkeypatch):
    def work() -> None:
        try:
            work()
        except RecursionError:
            work()
        work()

    def set_and_lose_cpu(depth: int, own=sys.setrecursionlimit) -> None:
        own(depth)
        sys.setrecursionlimit = own
        time.sleep(0.05)

    for _ in range(sample(2, long=10)):
        monkeypatch.setattr(sys, "setrecursionlimit", set_and_lose_cpu)
        with pytest.raises(TookTooLongError):
            limit.call(SECONDS, work)


def test_a_recursion_is_stopped_although_its_first_interruption_had_no_frames(limit, monkeypatch):
    def call_and_lose_cpu(function, own=limit._call_soon) -> None:
        own(function)
        time.sleep(0.05)

    monkeypatch.setattr(limit, "_call_soon", call_and_lose_cpu)
    test_a_recursion_cannot_use_up_the_frames_that_its_interruption_needs(limit, monkeypatch)


def test_a_finalizer_that_the_garbage_collector_runs_is_not_interrupted() -> None:
    finalized = []
    callbacks = gc.callbacks.copy()

    class Garbage:
        def __del__(self) -> None:
            finalized.append(clipped("text"))

    def work() -> None:
        garbage = Garbage()
        garbage.cycle = garbage
        armed.apply(interruption.Force.AT_RAYTX)
        del garbage
        gc.collect()
        clipped("text")

    tracer = sys.gettrace()
    armed = interruption.Interruption(sys._getframe().f_code)
    try:
        with pytest.raises(TookTooLongError):
            work()
    finally:
        armed.end()
        sys.settrace(tracer)
    assert finalized == ["text"]
    assert gc.callbacks == callbacks


def test_a_renewed_call_has_its_whole_time_again(limit) -> None:
    assert limit.call(0.1, lambda: [limit.renew() or compute(0.02) for _ in range(10)]) == [7] * 10


def test_a_call_that_returns_just_at_the_limit_does_not_affect_later_code(limit) -> None:
    # The exception can reach this point only if `run` lets it escape.
    found = {limit.run(0.001, partial(compute, number / 1_000)) for number in range(40)}
    assert found | {limit.run(0.001, endless)} == {7, None}


def test_other_exceptions_reach_the_caller(limit) -> None:
    with pytest.raises(ZeroDivisionError):
        limit.run(SECONDS, lambda: 1 // 0)


def test_waiting_and_other_threads_do_not_count(limit) -> None:
    def waits() -> str:
        other = threading.Thread(target=compute, args=[20 * SECONDS])
        other.start()
        for _ in range(10):
            time.sleep(SECONDS)
        other.join()
        return "returned"

    assert limit.call(SECONDS, waits) == "returned"


def test_a_query_that_keeps_waiting_is_interrupted_in_the_end(limit, monkeypatch) -> None:
    def polls() -> None:
        while True:
            time.sleep(0.001)

    monkeypatch.setattr(cpu_limit, "WAIT_S_MAX", 1)
    assert limit.run(1_000, polls) is None


def test_a_slow_log_sink_does_not_count(limit) -> None:
    def logs() -> str:
        logger.bind(slow=True).error("one line")
        return clipped("returned")

    sink = logger.add(lambda _: compute(0.5), filter=lambda record: "slow" in record["extra"])
    try:
        assert limit.call(0.1, logs) == "returned"
    finally:
        logger.remove(sink)


def test_only_a_function_that_has_run_away_before_gets_the_short_limit(limit, monkeypatch) -> None:
    monkeypatch.setattr(cpu_limit, "FIRST_S_MIN", 0.5)
    assert limit.run(SECONDS, partial(compute, 0.2)) == 7
    assert limit.run(SECONDS, endless) is None
    assert limit.run(SECONDS, partial(compute, 0.2)) == 7
    assert limit.run(SECONDS, partial(compute, 1_000)) is None
    monkeypatch.setattr(cpu_limit, "FIRST_S_MIN", 2_000)
    assert limit.run(SECONDS, partial(compute, 1_000)) is None


def test_an_interruption_leaves_no_lock_held_and_no_cleanup_undone(limit) -> None:
    log = logging.Logger("busy")  # noqa: LOG001
    handler = logging.Handler()
    lock = threading.Lock()
    handler.lock = threading.Lock()
    handler.emit = lambda _: None
    log.addHandler(handler)
    depth = 0

    def logs() -> None:
        nonlocal depth
        while True:
            with lock:
                try:
                    depth += 1
                    log.warning("a line")
                finally:
                    depth -= 1

    for _ in range(20):
        with pytest.raises(TookTooLongError) as caught:
            limit.call(SECONDS, logs)
        files = {
            step.filename for step in traceback.extract_tb(caught.value.__context__.__traceback__)
        }
        assert logging.__file__ not in files
        assert (lock.locked(), handler.lock.locked(), depth) == (False, False, 0)


def test_a_cleanup_that_waits_is_not_taken_for_a_caught_interruption(limit, monkeypatch) -> None:
    monkeypatch.setattr(interruption, "_CLEANUP_S_MAX", 1_000)
    lock = threading.Lock()
    cleaned = []

    def cleans_up() -> None:
        with lock:
            try:
                endless()
            finally:
                # Wait for several checks, as a thread may on a busy machine.
                time.sleep(5 * SECONDS)
                cleaned.append(True)

    with pytest.raises(TookTooLongError):
        limit.call(SECONDS, cleans_up)
    assert (lock.locked(), cleaned) == (False, [True])


TRACED = """
def traced(function):
    def call():
        for _ in range(1):
            return function()
    return call
"""
INSTALLED_APP = """
from raytx import App

@traced
def endless():
    while True:
        pass

app = App([], [])
"""


def test_an_installed_app_is_told_from_the_library_that_decorates_it(limit) -> None:
    names = {}
    for package, source in ("tracing", TRACED), ("installed_shop", INSTALLED_APP):
        exec(compile(source, f"/venv/site-packages/{package}/code.py", "exec"), names)
    with pytest.raises(TookTooLongError) as caught:
        limit.call(SECONDS, names["endless"])
    assert "installed_shop" in caught.value.where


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
def test_a_call_cannot_escape_the_time_limit_by_catching_the_interruption(limit, work) -> None:
    assert limit.run(SECONDS, work) is None


def test_a_call_that_runs_in_a_debugger_is_not_interrupted(limit) -> None:
    assert limit.call(SECONDS, Continuing().runcall, compute, 20 * SECONDS) == 7


class Continuing(bdb.Bdb):
    def user_line(self, _frame) -> None:
        self.set_continue()
