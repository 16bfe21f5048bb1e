"""A start survives a slow or failing part of Ray, and the end of the program that asked for it."""

import os
import subprocess
import sys

import psutil
import pytest

from polling import WAIT_S, until
from raytx import connect

pytestmark = pytest.mark.needs_ray
APP = """
import logging
from pydantic import BaseModel
from raytx import App, Flow, SerializableService, State, Tx

logger = logging.getLogger("greeter")
logger.addHandler(logging.StreamHandler())

class Guest(BaseModel):
    name: str

class Greeter(SerializableService):
    name = "greeter"
    def transact_greet(self, state: State, name: str) -> None:
        print("hello", name)
        logger.warning("goodbye %s", name)

async def greet(tx: Tx, guest: Guest) -> None:
    await tx.step(services[0].transact_greet, guest.name)

services = [Greeter()]
app = App(services=services, flows=[Flow(name="greet", input=Guest, run=greet, services=services)])
"""
# The monitoring agent never finishes its start, and the first raylets get a store of 0 bytes.
SITECUSTOMIZE = """
import os, subprocess, sys

if any(word.endswith("dashboard/agent.py") for word in sys.orig_argv[:4]):
    os.execvp("cat", ["cat"])
if "raytx.deploy.supervisor" in sys.orig_argv:
    start, failures = subprocess.Popen.__init__, [*range(int(os.environ["FAILED_RAYLETS"]))]

    def spoiled(self, command, *more, **options):
        if str(command[0]).endswith("/raylet") and failures:
            failures.pop()
            command = [*command, "--object_store_memory=0"]
        start(self, command, *more, **options)

    subprocess.Popen.__init__ = spoiled
"""


@pytest.fixture
def data(tmp_path, monkeypatch):
    (tmp_path / "greeter_app.py").write_text(APP)
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return tmp_path / "data"


def test_a_troubled_start_gives_a_detached_deployment_that_keeps_its_output(data, monkeypatch):
    monkeypatch.setenv("FAILED_RAYLETS", "1")
    with connect(data, app="greeter_app:app", in_process=False) as client:
        assert client.submit("greet", {"name": "ann"}).outcome(WAIT_S).committed
        # Ray kills the descendants of a worker that ends.
        supervisor = psutil.Process(client.deployment.record.owner.pid)
        until(lambda: psutil.Process() not in supervisor.parents())
    assert (data / "logs/ray/raylet.out").exists()
    (output,) = data.glob("logs/greeter-*.out")
    lines = output.read_text().splitlines()
    assert "hello ann" in lines
    assert any(line.startswith("goodbye ann") and "greeter" in line for line in lines)


def test_a_start_that_keeps_failing_names_the_cause_and_keeps_the_logs(data, monkeypatch):
    monkeypatch.setenv("FAILED_RAYLETS", "3")
    command = [sys.executable, "-m", "raytx.cli.main", "up", "--json", "--data", data]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 3
    assert done.stderr.count("starting Ray again") == 2
    for text in ("raylet exited", "Object store memory", f"{data}/logs/ray"):
        assert text in done.stderr.splitlines()[-1]
    assert (data / "logs/ray/raylet.out").exists()
