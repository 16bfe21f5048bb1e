"""A head's workers are forked, and start normally if forking is not possible."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import os
from pathlib import Path

from raytx.deploy.processes.fork_server import ForkServer
from system.deploy.forked_workers import (
    server,  # noqa: F401 - a fixture
    start_worker,
)


def test_a_forked_worker_matches_a_worker_that_ray_started(
    server: ForkServer, tmp_path: Path
) -> None:
    for job in ("1", "2"):
        assert start_worker(tmp_path, RAY_JOB_ID=job) == {
            "parent": server.pid,
            "folder": str(tmp_path),
            # The deployed code precedes the working directory on the import path.
            "path": ["/packages of Ray", f"{tmp_path}/ray/_private/workers", str(tmp_path)],
            "arguments": ["--node=1", f"--temp-dir={tmp_path}"],
            "job": job,
            "leads": True,
            "oom_score": "900",
        }


def test_a_worker_with_another_python_path_starts_without_the_fork_server(
    server: ForkServer, tmp_path: Path
) -> None:
    other = f"{tmp_path}{os.pathsep}{tmp_path}"
    assert start_worker(tmp_path, PYTHONPATH=other)["parent"] == os.getpid()


def test_workers_start_normally_without_the_fork_server(server: ForkServer, tmp_path: Path) -> None:
    server.close()
    assert start_worker(tmp_path)["parent"] == os.getpid()
