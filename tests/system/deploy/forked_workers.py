"""A fork server, and workers that it starts."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from polling import WAIT_S
from raytx.deploy.processes import ray_worker
from raytx.deploy.processes.fork_server import ForkServer

# A stub of Ray that can only start a worker, which prints its own properties.
RAY = {
    "__init__": "import sys; sys.path.insert(0, '/packages of Ray')",
    "_raylet": """
setproctitle = lambda title: None

class Config:
    initialize = staticmethod(lambda _: None)

class AuthenticationTokenLoader:
    instance = classmethod(lambda cls: cls())
    reset_cache = lambda self: None
""",
    "_common/utils": "def try_make_directory_shared(directory): ...",
    "_private/workers/default_worker": """
import json, os, sys
if __name__ == "__main__":
    print(json.dumps({
        "parent": os.getppid(), "folder": os.getcwd(), "arguments": sys.argv[1:],
        "path": sys.path[:3], "job": os.environ.get("RAY_JOB_ID"),
        "leads": os.getpgid(0) == os.getpid(),
        "oom_score": open("/proc/self/oom_score_adj").read().strip()}))
""",
}


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ForkServer]:
    for name, text in RAY.items():
        file = tmp_path / "ray" / f"{name}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    started = ForkServer(tmp_path)
    started.start(os.getpid(), ["an_app_of_the_user"])
    yield started
    started.close()


def start_worker(head: Path, **environment: str) -> dict[str, Any]:
    """Start a worker as Ray does; returns what it prints."""
    command = [sys.executable, ray_worker.__file__, "--node=1", f"--temp-dir={head}"]
    done = subprocess.run(
        ["/bin/sh", "-c", 'echo 900 > /proc/self/oom_score_adj; exec "$0" "$@"', *command],
        cwd=head,
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        timeout=WAIT_S,
        check=True,
    )
    found: dict[str, Any] = json.loads(done.stdout)
    return found
