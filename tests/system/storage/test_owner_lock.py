"""A lock file has one holder; a successor kills the holder, and no other process."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from child_processes import ChildProcess
from polling import WAIT_S
from raytx.storage import owner_lock
from raytx.storage.owner_lock import LockedError, OwnerLock
from raytx.storage.processes import end_process, identify

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

HOLD = """
import pathlib, sys
from raytx.storage.owner_lock import OwnerLock
lock = OwnerLock(pathlib.Path(sys.argv[1]))
print("held", flush=True)
sys.stdin.readline()
lock.release()
print("released", flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "lock"


@pytest.fixture
def holder(path: Path) -> Iterator[subprocess.Popen[str]]:
    """A process that holds the lock, releases it on request, and keeps running."""
    command = [sys.executable, "-c", HOLD, str(path)]
    with ChildProcess(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        hear(process, "held")
        yield process
        process.kill()


def hear(process: subprocess.Popen[str], word: str) -> None:
    assert process.stdout is not None
    assert process.stdout.readline() == f"{word}\n"


def let_go(process: subprocess.Popen[str]) -> None:
    assert process.stdin is not None
    process.stdin.write("\n")
    process.stdin.flush()
    hear(process, "released")


def test_a_live_holder_is_killed(path: Path, holder: subprocess.Popen[str]) -> None:
    OwnerLock(path).release()
    assert holder.wait(timeout=WAIT_S) == -signal.SIGKILL


def test_a_released_lock_has_no_holder(path: Path) -> None:
    OwnerLock(path).release()
    assert path.read_bytes() == b""


def test_a_process_that_released_the_lock_is_not_killed(
    path: Path, holder: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    let_go(holder)
    successor = os.open(path, os.O_RDWR)
    # The new holder an unidentified process yet.
    fcntl.flock(successor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    monkeypatch.setattr(owner_lock, "ACQUIRE_S_MAX", 0.1)
    with pytest.raises(LockedError, match="an unidentified process"):
        OwnerLock(path)
    assert holder.poll() is None
    os.close(successor)


def test_a_holder_that_is_releasing_the_lock_is_not_killed(
    path: Path, holder: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        if not pauses:
            let_go(holder)
        pauses.append(seconds)

    monkeypatch.setattr(owner_lock.time, "sleep", pause)
    OwnerLock(path).release()
    assert holder.poll() is None


def test_a_process_that_is_no_longer_the_holder_is_not_killed(
    holder: subprocess.Popen[str],
) -> None:
    process = identify(holder.pid)
    assert process is not None
    assert not end_process(process, 0.1, still=lambda: False)
    assert holder.poll() is None


def test_waiting_for_a_lock_inherited_by_a_dead_holders_child_does_not_spin(
    path: Path, holder: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    holder.kill()
    holder.wait()
    child = os.open(path, os.O_RDWR)
    fcntl.flock(child, fcntl.LOCK_EX | fcntl.LOCK_NB)
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 3:
            os.close(child)

    monkeypatch.setattr(owner_lock.time, "sleep", pause)
    OwnerLock(path).release()
    assert len(pauses) == 3
