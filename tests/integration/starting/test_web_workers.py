"""The workers of a web server go on when the one that runs the deployment is replaced."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path

import pytest

from integration import billing_app
from integration.billing import Billing, billing  # noqa: F401 - a fixture
from needs import on_postgres
from polling import WAIT_S
from samples import sample

pytestmark = pytest.mark.gate_on_postgres

WORKER = """
import sys
from raytx import connect

with connect(sys.argv[1], app="integration.billing_app:app", start=sys.argv[2] == "True") as client:
    for _ in sys.stdin:
        print(client.submit("fee", {"what": "ann"}).outcome(60).status, flush=True)
"""
# Prints its warnings, and says when it waits for another program to take over.
RELEASE_WORKER = """
import logging, sys
from raytx import connect
from raytx.client import standby

def poll(read, is_done, _, poll=standby.poll):
    print("waits for another host", flush=True)
    return poll(read, is_done, 300)

standby.poll = poll
logging.basicConfig(stream=sys.stdout, format="%(message)s")
with connect(sys.argv[1], app="billing_app:app") as client:
    logging.disable()
    if sys.argv[2] == "first":
        client.submit("renew", {"what": "ann"}).waiting().answer(60)
    print("connected", flush=True)
    for _ in sys.stdin:
        print(client.submit("fee", {"what": "ann"}).outcome(60).status, flush=True)
"""
Worker = subprocess.Popen[str]


@pytest.fixture
def start_worker(billing: Billing) -> Iterator[Callable[..., Worker]]:  # noqa: F811
    workers: list[Worker] = []

    def start(*, may_start: bool = True) -> Worker:
        environment = {"RAYTX_IN_PROCESS": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
        command = [sys.executable, "-c", WORKER, billing.data, str(may_start)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        workers.append(subprocess.Popen(command, env=os.environ | environment, text=True, **pipes))
        assert order(workers[-1]) == "COMMITTED"
        return workers[-1]

    yield start
    for worker in workers:
        with worker:
            worker.kill()


@pytest.fixture
def start_release(tmp_path: Path) -> Iterator[Callable[..., tuple[Worker, str]]]:
    """Start a worker on its own copy of the app, and return it with its warnings."""

    def start(name: str, addition: str = "") -> tuple[Worker, str]:
        folder = tmp_path / name
        folder.mkdir()
        (folder / "billing_app.py").write_text(Path(billing_app.__file__).read_text() + addition)
        worker = subprocess.Popen(
            [sys.executable, "-c", RELEASE_WORKER, tmp_path / "data", name],
            cwd=folder,
            env=os.environ | {"RAYTX_IN_PROCESS": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(worker)
        stack.callback(worker.kill)
        return worker, "".join(takewhile(lambda line: line != "connected\n", worker.stdout))

    with ExitStack() as stack:
        yield start


def order(worker: Worker) -> str:
    print(file=worker.stdin, flush=True)
    return worker.stdout.readline().strip()


@pytest.mark.parametrize(
    "billing", [*sample([], long=["sqlite"]), on_postgres("postgres")], indirect=True
)
def test_a_worker_takes_over_from_one_that_exits_or_is_killed(start_worker) -> None:
    first = start_worker()
    second = start_worker()
    joining = start_worker(may_start=False)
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


def test_only_an_unfit_worker_is_warned_and_it_follows_a_fit_one(start_release) -> None:
    first, _ = start_release("first")
    same, warnings = start_release("same")
    assert warnings == ""
    assert order(same) == "COMMITTED"
    same.stdin.close()
    assert same.wait(WAIT_S) == 0
    unfit, warnings = start_release("unfit", "app = App([cards, mail], [fee])\n")
    assert "cannot take over" in warnings
    assert "renew" in warnings
    assert order(unfit) == "COMMITTED"
    first.stdin.close()
    assert first.wait(WAIT_S) == 0
    print(file=unfit.stdin, flush=True)
    assert unfit.stdout.readline() == "waits for another host\n"
    start_release("fit")
    assert unfit.stdout.readline() == "COMMITTED\n"
