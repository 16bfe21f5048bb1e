"""Waiting on file descriptors also works above 1,023, where select(2) fails."""

from __future__ import annotations

import contextlib
import os
import resource
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from child_processes import ChildProcess
from polling import WAIT_S
from raytx import connect
from raytx.actors.shop import app as shop
from raytx.deploy.connection import attachment
from raytx.deploy.processes.fork_server import ForkServer
from raytx.deploy.start_stop import bring_down
from raytx.deploy.supervisor import __main__ as supervisor
from raytx.storage.processes import ask_to_end, end_process, identify
from system.deploy.forked_workers import server, start_worker  # noqa: F401 - a fixture
from system.deploy.small_deployment import SmallDeployment, in_a_process


@pytest.fixture(autouse=True)
def many_files() -> Iterator[None]:
    """Open 1,100 descriptors, like a server with many connections."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(before[0], 2_048), before[1]))
    with contextlib.ExitStack() as stack:
        for _ in range(1_100):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    """A process that runs until its standard input is closed."""
    with ChildProcess(["/bin/cat"], stdin=subprocess.PIPE) as process:
        yield process


@pytest.mark.parametrize("end", [ask_to_end, end_process])
def test_a_process_can_be_terminated(
    child: subprocess.Popen[bytes], end: Callable[..., bool]
) -> None:
    assert end(identify(child.pid), 60)


def test_a_supervisor_notices_that_a_server_has_exited(child: subprocess.Popen[bytes]) -> None:
    child.kill()
    record = SimpleNamespace(servers={"gcs_server": os.getpid(), "raylet": child.pid}, temp_dir="")
    assert supervisor._await_crash(record, None) == "raylet exited"


def test_workers_are_forked(server: ForkServer, tmp_path: Path) -> None:  # noqa: F811 - the fixture
    assert start_worker(tmp_path)["parent"] == server.pid


def test_a_program_connects_and_down_stops_its_deployment(tmp_path: Path) -> None:
    with in_a_process(tmp_path / "data", 1) as process:
        with connect(tmp_path / "data") as client:
            assert client.lookup(key="order-1").outcome(WAIT_S).committed
        assert bring_down(client.deployment.place)
        assert process.poll() is not None


def test_a_program_waits_for_its_deployment_to_stop(
    child: subprocess.Popen[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = SmallDeployment(tmp_path / "data", owner=identify(child.pid))
    small.stop()
    # The process exits once the program has seen it running.
    monkeypatch.setattr("raytx.storage.processes.is_local", lambda _: child.kill() or True)
    attachment.Deployment(small.directory, small.record, shop).wait_for_end()
    assert child.poll() is not None
