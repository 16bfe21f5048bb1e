"""Which Ray cluster a program's deployment runs on, and what `client.actor` does to it."""

import os
import shutil
import subprocess
import sys

import pytest

from manual import ROOT
from polling import WAIT_S

pytestmark = pytest.mark.needs_ray

AFTER_INIT = """
import logging, sys
import ray
from raytx import DefiniteError, connect

logging.getLogger("raytx").addHandler(logging.StreamHandler(sys.stdout))
own = ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False)
with connect("private", app="tallies:app") as client:
    try:
        client.actor("log")
    except DefiniteError as error:
        print(error)
with connect("shared", app="tallies:app", address="auto") as client:
    print(client.deployment.address == own["gcs_address"], bool(client.actor("log")))
    print(client.submit("add", {}).outcome().status)
print(ray.get(ray.remote(lambda: "Ray still runs").remote()))
"""
UNDER_UV = """
import ray
from raytx import connect

with connect("data", app="tallies:app") as client:
    client.actor("log")
    print(dict(ray.get_runtime_context().runtime_env))
print(ray._private.ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV)
"""
THROUGH_DOWN = """
import os, subprocess, sys, time
import ray
from raytx import connect

def raytx(*words):
    command = [sys.executable, "-m", "raytx.cli.main", *words, "--data", "data"]
    subprocess.run(command, capture_output=True, check=True)

os.dup2(1, 2)
raytx("up", "--app", "tallies:app", "--no-dashboard")
with connect("data", start=False) as client:
    try:
        handle = client.actor("log")
        # The agent that serves the metrics also reports the end of the raylet.
        while "ray_raytx_serving" not in client.deployment.scrape():
            time.sleep(0.2)
    finally:
        raytx("down")
    while ray.is_initialized():
        time.sleep(0.2)
print("still running")
"""


def output_of(folder, program, command, executable=None):
    shutil.copy(ROOT / "tests/replicas/tallies.py", folder)
    (folder / "program.py").write_text(program)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    # Without this file in the home directory, Ray asks cloud providers where it is running.
    (folder / "ray_bootstrap_config.yaml").write_text("{}")
    done = subprocess.run(
        command,
        executable=executable,
        cwd=folder,
        env=inherited | {"HOME": str(folder), "RAY_USAGE_STATS_ENABLED": "0"},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_one_argument_puts_the_deployment_on_the_cluster_of_the_program(tmp_path):
    notice, error, *shared = output_of(tmp_path, AFTER_INIT, [sys.executable, "program.py"])
    assert "private Ray cluster" in notice
    assert 'address="auto"' in notice
    assert 'address="auto"' in error
    assert shared == ["True True", "COMMITTED", "Ray still runs"]


def test_an_actor_handle_uploads_nothing_under_uv_run(tmp_path):
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "desk"\nversion = "0"\n')
    folder = tmp_path / "tools"
    folder.mkdir()
    # Ray recognises uv by the command line of a parent process, which here runs the file `run`.
    (folder / "run").write_text("import subprocess, sys\nsys.exit(subprocess.call(sys.argv[1:]))")
    python = os.path.realpath(sys.executable)
    command = ["uv", "run", sys.executable, "program.py"]
    assert output_of(folder, UNDER_UV, command, executable=python) == ["{}", "True"]


def test_a_program_with_a_handle_prints_nothing_when_the_deployment_stops(tmp_path):
    assert output_of(tmp_path, THROUGH_DOWN, [sys.executable, "program.py"]) == ["still running"]
