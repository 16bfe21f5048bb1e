"""What a head's files say about its health and its processes."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from child_processes import ChildProcess
from raytx.deploy.processes.leftovers import processes_of_head
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.deploy.supervisor import __main__ as supervisor


@pytest.fixture
def session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A head's files at the moment when a starting worker has removed the link `session_latest`."""
    monkeypatch.setattr(supervisor, "SOCKETS_CHECK_S", 0)
    session = tmp_path / "head" / "session_2026-01-01_00-00-00_000000_1"
    for name in ("sockets/raylet", "sockets/plasma_store", "logs/raylet.out"):
        (session / name).parent.mkdir(parents=True, exist_ok=True)
        (session / name).touch()
    return session


def crash_after_one_check(session: Path) -> str:
    record = SimpleNamespace(servers={"raylet": os.getpid()}, temp_dir=str(session.parent))
    return supervisor._await_crash(record, None, iter([False, True]).__next__)


def test_a_starting_worker_does_not_restart_the_deployment(session: Path) -> None:
    assert crash_after_one_check(session) == ""


def test_logs_are_kept_if_a_starting_worker_is_killed(session: Path, tmp_path: Path) -> None:
    keep_logs(session.parent, tmp_path)
    assert (tmp_path / "logs/ray/raylet.out").exists()


@pytest.mark.parametrize("deleted", ["sockets", "logs", ".", ".."])
def test_deleted_files_restart_the_deployment(session: Path, deleted: str) -> None:
    shutil.rmtree((session / deleted).resolve())
    assert "were deleted" in crash_after_one_check(session)


@pytest.mark.parametrize("name", ["head", "link"])
def test_a_reader_of_the_logs_is_not_killed_with_the_head(
    session: Path, tmp_path: Path, name: str
) -> None:
    (tmp_path / "link").symlink_to("head")
    log, command = session / "logs/raylet.out", ["/bin/sleep", "600"]
    with (
        log.open() as read,
        log.open("a") as written,
        ChildProcess(command, stdin=read) as reader,
        ChildProcess(command, stdout=written) as raylet,
    ):
        found = processes_of_head(tmp_path / name)
        reader.kill()
        raylet.kill()
    assert [process.pid for process in found] == [raylet.pid]
