"""Only a worker with somebody else's runtime environment pays for Ray's own setup script."""

import json
import os
from pathlib import Path

import pytest

from raytx.deploy.processes import worker_setup


@pytest.mark.parametrize(
    ("context", "script"),
    [
        (None, "ray_worker.py"),
        ({}, "ray_worker.py"),
        ({"env_vars": {worker_setup.RUN: "a"}}, "ray_worker.py"),
        ({"env_vars": {worker_setup.RUN: "a"}, "command_prefix": ["cd"]}, "setup_worker.py"),
        ({"py_executable": "uv run"}, "setup_worker.py"),
    ],
)
def test_the_script_depends_on_the_environment(monkeypatch, context, script):
    started = []
    monkeypatch.setenv(worker_setup.RUN, "")
    monkeypatch.setattr(os, "execv", lambda _, command: started.extend(command))
    given = [] if context is None else [f"--serialized-runtime-env-context={json.dumps(context)}"]
    worker_setup.main(["ray_worker.py", *given, "--language=PYTHON"])
    assert Path(started[1]).name == script
    assert ("--language=PYTHON" in started) is (script == "setup_worker.py")
