"""The tests of `database.py` that need processes, sockets or real time."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from child_processes import ChildProcess
from polling import WAIT_S
from raytx.storage.processes import ProcessId, end_process, this_process
from raytx.storage.sqlite.database import OwnedDatabase
from unit.storage.sqlite.database_fixtures import (
    items,
    path,  # noqa: F401 - a fixture
)

HOLD = """
import pathlib, signal, sys
from raytx.storage.sqlite.database import OwnedDatabase
database = OwnedDatabase(pathlib.Path(sys.argv[1]), "shop", "run")
database.begin()
database.connection.execute("INSERT INTO items VALUES ('pen')")
database.commit()
database.begin()
database.connection.execute("INSERT INTO items VALUES ('never committed')")
print("held", flush=True)
signal.pause()
"""


@pytest.fixture
def holder(path: Path) -> Iterator[subprocess.Popen[str]]:
    with ChildProcess(
        [sys.executable, "-c", HOLD, str(path)], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "held\n"
        yield process
        process.kill()


def test_a_live_lock_holder_is_killed_and_its_uncommitted_work_is_discarded(
    path: Path, holder: subprocess.Popen[str]
) -> None:
    database = OwnedDatabase(path, "shop", "run")
    assert holder.wait(timeout=WAIT_S) == -signal.SIGKILL
    assert database.restarts == 1
    database.close()
    assert items(path) == ["pen"]


def test_a_stopped_holder_is_killed_too(path: Path, holder: subprocess.Popen[str]) -> None:
    holder.send_signal(signal.SIGSTOP)
    OwnedDatabase(path, "shop", "run").close()
    assert holder.wait(timeout=WAIT_S) == -signal.SIGKILL


def test_a_reused_pid_is_never_killed(holder: subprocess.Popen[str]) -> None:
    here = this_process()
    # The process is gone, and its pid now belongs to another process.
    assert end_process(ProcessId(here.boot, here.namespace, holder.pid, started=1), 0.1)
    assert not end_process(ProcessId("another boot", here.namespace, holder.pid, started=1), 0.1)
    assert holder.poll() is None


def test_the_commits_of_a_killed_owner_are_readable(
    path: Path, holder: subprocess.Popen[str]
) -> None:
    assert items(path) == ["pen"]
    holder.kill()
    holder.wait()
    assert items(path) == ["pen"]
