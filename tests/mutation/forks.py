"""Runs collected tests in forked processes, so that no run pays for imports or outlives itself."""

from __future__ import annotations

import multiprocessing
import os
import signal
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from multiprocessing.connection import Connection
from pathlib import Path

import coverage
import pytest
from _pytest.runner import runtestprotocol

from signals import send_signal

TEST_S_MAX = 30
# A test hangs if it takes this much longer than it did without the mutant.
HANG_S = 3
HANG_FACTOR = 5


@dataclass(frozen=True, eq=False)
class Test:
    """A test with its duration, and the lines it runs in each file; None if it did not pass."""

    item: pytest.Item
    seconds: float
    lines: dict[str, list[int]] | None


def measure(items: Sequence[pytest.Item], paths: Sequence[Path]) -> Iterator[Test]:
    """Run each test on the unchanged code, under coverage.py."""

    def run(parent: Connection) -> None:
        tracer = coverage.Coverage(None, config_file=False, include=[str(one) for one in paths])
        tracer.set_option("run:disable_warnings", ["trace-changed", "no-data-collected"])
        for item, following in pairwise([*waiting, None]):
            with tracer.collect():
                began = time.perf_counter()
                passed = _passes(item, following)
                seconds = time.perf_counter() - began
            data = tracer.get_data()
            lines = {os.path.relpath(name): data.lines(name) for name in data.measured_files()}
            parent.send((seconds, lines if passed else None))
            data.erase()

    waiting = deque(items)
    while waiting:
        with _forked(items[0].config, run) as child:
            while waiting and child.poll(TEST_S_MAX):
                yield Test(waiting.popleft(), *child.recv())
        if waiting:
            yield Test(waiting.popleft(), TEST_S_MAX, None)


def first_failure(tests: Sequence[Test], change: Callable[[], None]) -> Test | None:
    """Apply a change in a new process, and return the first test that fails, hangs or exits."""
    items = [test.item for test in tests]

    def run(parent: Connection) -> None:
        change()
        parent.send("changed")
        for item, following in pairwise([*items, None]):
            parent.send(_passes(item, following))

    with _forked(items[0].config, run) as child:
        # An EOFError here is a failure of the change itself, and must not count as a failing test.
        child.recv()
        for test in tests:
            with suppress(EOFError):
                if child.poll(HANG_S + HANG_FACTOR * test.seconds) and child.recv():
                    continue
            return test
    return None


def _passes(item: pytest.Item, following: pytest.Item | None) -> bool:
    return all(report.passed for report in runtestprotocol(item, log=False, nextitem=following))


@contextmanager
def _forked(config: pytest.Config, run: Callable[[Connection], None]) -> Iterator[Connection]:
    """Run a function in a process group and temporary directory that end with the block."""
    ours, theirs = multiprocessing.Pipe()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch, closing(ours):
        pid = os.fork()
        if not pid:
            try:
                os.setpgid(0, 0)
                ours.close()
                config._tmp_path_factory._basetemp = Path(scratch).resolve()  # type: ignore[attr-defined]
                run(theirs)
            finally:
                os._exit(0)
        theirs.close()
        try:
            yield ours
        finally:
            with suppress(ProcessLookupError):
                send_signal(pid, signal.SIGKILL, to_group=True)
            os.waitpid(pid, 0)
