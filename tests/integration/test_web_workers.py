"""The workers of a web server go on when the one that runs the deployment is replaced."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from integration.billing import Billing, billing  # noqa: F401 - a fixture
from polling import WAIT_S

WORKER = """
import sys
from raytx import connect

with connect(sys.argv[1], app="integration.billing_app:app", start=sys.argv[2] == "True") as client:
    for _ in sys.stdin:
        print(client.submit("fee", {"what": "ann"}).outcome(60).status, flush=True)
"""
Worker = subprocess.Popen[str]


@pytest.fixture
def start_worker(billing: Billing) -> Iterator[Callable[..., Worker]]:  # noqa: F811
    workers: list[Worker] = []

    def start(*, may_start: bool = True) -> Worker:
        environment = {"RAYTX_IN_PROCESS": "1", "PYTHONPATH": str(Path(__file__).parents[1])}
        command = [sys.executable, "-c", WORKER, billing.data, str(may_start)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        workers.append(subprocess.Popen(command, env=os.environ | environment, text=True, **pipes))
        assert order(workers[-1]) == "COMMITTED"
        return workers[-1]

    yield start
    for worker in workers:
        with worker:
            worker.kill()


def order(worker: Worker) -> str:
    print(file=worker.stdin, flush=True)
    return worker.stdout.readline().strip()


@pytest.mark.slow
def test_a_worker_takes_over_from_one_that_exits_or_is_killed(start_worker) -> None:
    first, second, joining = start_worker(), start_worker(), start_worker(may_start=False)
    first.stdin.close()
    assert first.wait(WAIT_S) == 0
    assert [order(joining), order(second)] == ["COMMITTED"] * 2
    third = start_worker()
    second.kill()
    assert [order(third), order(joining)] == ["COMMITTED"] * 2
    third.stdin.close()
    assert third.wait(WAIT_S) == 0
    start_worker()
    assert order(joining) == "COMMITTED"
