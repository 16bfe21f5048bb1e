"""The connection to a deployment: agents that fail, do not answer, die and are started again."""

from __future__ import annotations

import sys
import threading

import msgspec
import pytest

from raytx.orchestrator.console.agent_client import RETRY_S_MAX, AgentClient, ConnectionState
from raytx.orchestrator.core.settings import PROTOCOL_VERSION
from raytx.orchestrator.errors import DefiniteError, IndefiniteError
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.place import DIRECTORY_SCHEMA, DeploymentRecord, stopped
from raytx.orchestrator.storage.processes import this_process

WAIT_S = 60.0
PREAMBLE = """
import json, os, socket, sys, time
line = socket.socket(fileno=int(sys.argv[2])).makefile("rw")
def say(**message):
    line.write(json.dumps(message) + "\\n"); line.flush()
"""
ANSWERS = (
    PREAMBLE
    + """
say(kind="attached", run="r")
statuses = [{"name": "log", "state": "serving"}]
say(kind="sample", at_ms=time.time_ns() // 10**6, statuses=statuses)
for text in line:
    asked = json.loads(text)
    if asked["action"] == "die":
        os._exit(1)
    elif asked["action"] == "refuse":
        error = {"code": "E_UNKNOWN", "message": "who?", "definite": True}
        say(kind="answer", number=asked["number"], error=error)
    elif asked["action"] != "nothing":
        say(kind="answer", number=asked["number"], value=asked["arguments"])
"""
)
FAILS = (
    PREAMBLE
    + """
say(kind="failed", code="E_UNREACHABLE", message="no answer", definite=False)
sys.exit(1)
"""
)


def record_of(run="one", state="serving"):
    return DeploymentRecord(
        schema=DIRECTORY_SCHEMA,
        protocol=PROTOCOL_VERSION,
        state=state,
        namespace="n",
        run=run,
        app="a:b",
        app_path=[],
        settings={},
        owner=this_process(),
        keeper=False,
        services=[],
        shards=1,
    )


class FollowedDirectory:
    """A data directory whose record the test writes, followed with `script` as the agent."""

    def __init__(self, directory: DataDirectory, script: str) -> None:
        self.directory = directory
        self.link = AgentClient(directory, [sys.executable, "-c", script])
        self.link.start()

    def run(self, **changes) -> None:
        self.directory.write_record(record_of(**changes))

    def until(self, true) -> None:
        pace = threading.Event()
        for _ in range(int(WAIT_S / 0.02)):
            if true():
                return
            pace.wait(0.02)
        raise AssertionError(self.link.status)


@pytest.fixture
def follow(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    directory.prepare()
    followed = []

    def start(script=ANSWERS):
        followed.append(FollowedDirectory(directory, script))
        return followed[-1]

    yield start
    for one in followed:
        one.link.close()


def test_it_attaches_samples_requests_and_notices_the_end(follow):
    followed = follow()
    link = followed.link
    assert link.status.state is ConnectionState.DOWN
    with pytest.raises(DefiniteError, match="nothing was done"):
        link.request("retry", {})
    followed.run()
    followed.until(lambda: link.latest() is not None)
    assert link.status.state is ConnectionState.ATTACHED
    assert link.latest().statuses == [{"name": "log", "state": "serving"}]
    assert link.request("retry", {"who": "ann"}) == {"who": "ann"}
    with pytest.raises(DefiniteError, match="E_UNKNOWN: who"):
        link.request("refuse", {})
    with pytest.raises(IndefiniteError, match="may have been done"):
        link.request("nothing", {}, timeout_s=0.05)
    followed.directory.write_record(stopped(record_of()))
    followed.until(lambda: link.status.state is ConnectionState.DOWN)


def test_a_lost_answer_is_indefinite_and_the_agent_is_started_again(follow):
    followed = follow()
    followed.run()
    followed.until(lambda: followed.link.status.state is ConnectionState.ATTACHED)
    with pytest.raises(IndefiniteError, match="may have been done"):
        followed.link.request("die", {})
    followed.until(lambda: followed.link.status.state is ConnectionState.LOST)
    followed.until(lambda: followed.link.status.state is ConnectionState.ATTACHED)
    assert followed.link.request("retry", {"again": True}) == {"again": True}


def test_a_restarted_deployment_is_attached_to_again(follow):
    followed = follow()
    followed.run()
    followed.until(lambda: followed.link.status.state is ConnectionState.ATTACHED)
    followed.run(run="two", state="starting")
    followed.until(lambda: followed.link.status.state is ConnectionState.STARTING)
    followed.run(run="two")
    followed.until(lambda: followed.link.status.state is ConnectionState.ATTACHED)


def test_a_deployment_that_cannot_be_reached_is_reported_as_lost(follow):
    followed = follow(FAILS)
    followed.run()
    followed.until(lambda: followed.link.status.state is ConnectionState.LOST)
    assert followed.link.status.reason == "E_UNREACHABLE: no answer"
    assert RETRY_S_MAX < 60


def test_a_record_that_cannot_be_read_is_reported(follow):
    followed = follow()
    (followed.directory.path / "deployment.json").write_bytes(msgspec.json.encode({"schema": 1}))
    followed.until(lambda: followed.link.status.state is ConnectionState.LOST)
    assert "deployment.json" in followed.link.status.reason
