"""What a head's files say about its health and its processes."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from child_processes import ChildProcess
from raytx.deploy.processes import ray_logs
from raytx.deploy.processes.leftovers import processes_of_head
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.deploy.supervisor import __main__ as supervisor
from raytx.telemetry import log_rotation


@pytest.fixture
def session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A head's files at the moment when a starting worker has removed the link `session_latest`."""
    monkeypatch.setattr(supervisor, "SOCKETS_CHECK_S", 0)
    session = tmp_path / "head" / "session_2026-01-01_00-00-00_000000_1"
    for name in ("sockets/raylet", "sockets/plasma_store", "logs/raylet.out"):
        (session / name).parent.mkdir(parents=True, exist_ok=True)
        (session / name).touch()
    return session


def crash_after_one_check(session: Path, data_dir: Path | None = None) -> str:
    record = SimpleNamespace(servers={"raylet": os.getpid()}, temp_dir=str(session.parent))
    return supervisor._await_crash(record, None, iter([False, True]).__next__, data_dir=data_dir)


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
    log = session / "logs/raylet.out"
    command = ["/bin/sleep", "600"]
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


def logs_of(session: Path, pid: int, size: int = 0) -> list[Path]:
    names = [
        f"worker-ab12-01000000-{pid}.out",
        f"worker-ab12-01000000-{pid}.1.out",
        f"python-core-driver-ab12_{pid}.log",
        f"events/event_CORE_WORKER_{pid}.log",
        f"export_events/event_EXPORT_TASK_{pid}.log",
    ]
    paths = [session / "logs" / name for name in names]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(bytes(size))
        os.utime(path, (pid, pid))
    return paths


@pytest.mark.parametrize(("limit", "value"), [("OLD_FILES_MAX", 10), ("OLD_BYTES_MAX", 100)])
def test_only_the_newest_logs_of_exited_processes_are_kept(session, monkeypatch, limit, value):
    monkeypatch.setattr(ray_logs, limit, value)
    # Linux has no pids this high.
    exited = [logs_of(session, 5_000_000 + number, size=10) for number in range(4)]
    running = logs_of(session, os.getpid(), size=1_000)
    assert crash_after_one_check(session) == ""
    left = {path for path in (session / "logs").rglob("*") if path.is_file()}
    assert left == {session / "logs/raylet.out", *running, *exited[2], *exited[3]}


def test_the_supervisors_output_is_rotated_while_it_runs(session, tmp_path, monkeypatch):
    monkeypatch.setattr(log_rotation, "LOG_BYTES_MAX", 5)
    path = log_rotation.supervisor_log(tmp_path)
    path.parent.mkdir()
    with path.open("ab", buffering=0) as output:
        output.write(b"too long")
        crash_after_one_check(session, tmp_path)
        output.write(b"new")
    assert path.read_bytes() == b"new"
    assert path.with_suffix(".log.1").read_bytes() == b" long"


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, {"raylet.out": "", "raylet.out.1": "33"}),
        (
            {"RAY_ROTATION_BACKUP_COUNT": "2"},
            {"raylet.out": "", "raylet.out.1": "33", "raylet.out.2": "22"},
        ),
        ({"RAY_ROTATION_MAX_BYTES": "100"}, {"raylet.out": "111222333"}),
    ],
)
def test_rays_logs_are_rotated_unless_ray_does_that(session, monkeypatch, variables, expected):
    monkeypatch.setattr(log_rotation, "LOG_BYTES_MAX", 2)
    monkeypatch.setattr(os, "environ", variables)
    with (session / "logs/raylet.out").open("ab", buffering=0) as output:
        for text in (b"111", b"222", b"333"):
            output.write(text)
            crash_after_one_check(session)
    assert {path.name: path.read_text() for path in (session / "logs").iterdir()} == expected
