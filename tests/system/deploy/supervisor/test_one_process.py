"""`raytx up --in-process`, alone and as a replica."""

import json
import shutil
import signal
from pathlib import Path

import psutil
import pytest

from polling import WAIT_S, until
from raytx import connect
from raytx.storage.engines import place_at
from signals import send_signal
from system.deploy.supervisor.one_process_rig import raytx

pytestmark = pytest.mark.gate_on_postgres

APP = Path(__file__).with_name("one_process_app.py")
REPLICA = ("--listen", "127.0.0.1:0")


def test_one_process_serves_and_its_clients_outlast_a_restart(up, tmp_path):
    data = tmp_path / "data"
    first = up(data, "--shards", "2")
    server = psutil.Process(first.process.pid)
    assert server.children() == []
    assert not [one for one in server.memory_maps() if "/ray/" in one.path]
    with connect(data) as client:
        assert client.submit("add", {"how": "print"}).outcome(WAIT_S).value == 1
        failing = client.submit("add", {"how": "raise"}, key="bug")
        (failure, *_) = until(lambda: first.events("handler_failed"))
        assert failure["role"] == "tally"
        assert "raised by the app" in str(failure)
        client.cancel(key="bug").outcome(WAIT_S)
        assert not failing.outcome(WAIT_S).committed
        refused = raytx("reload", "--data", data)
        assert refused.exit_code == 2
        assert "rollout" in refused.output
        send_signal(first.process, signal.SIGTERM)
        assert first.exit_code() == 0
        waiting = client.submit("add", {})
        second = up(data)
        assert waiting.outcome(WAIT_S).value == 2
    assert "printed by the app" in [one["message"] for one in first.events("printed")]
    assert not first.events("log")
    logged = "".join(path.read_text() for path in data.glob("logs/*.jsonl"))
    assert '"role":"shard-' in logged
    assert "a line of the flow" in logged
    assert raytx("down", "--data", data).exit_code == 0
    assert second.exit_code() == 0
    assert place_at(data).record().state == "stopped"
    assert place_at(data).record().shards == 2


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (["--address", "auto"], "--address"),
        (["--dashboard"], "--dashboard"),
        (["--working-dir", "."], "--working-dir"),
        (REPLICA, "--listen"),
        (["--app", "missing:app"], "missing"),
    ],
)
def test_a_refused_start_says_why(up, tmp_path, options, named):
    refused = up(tmp_path / "data", *options, waits=False)
    assert refused.exit_code() == 2
    assert named in json.loads(refused.error_output().splitlines()[-1])["error"]["message"]


def test_a_second_start_is_refused_and_a_deleted_directory_ends_the_first(up, tmp_path):
    first = up(tmp_path / "data")
    second = up(tmp_path / "data", waits=False)
    assert second.exit_code() == 2
    assert "E_DATA_DIR_IN_USE" in second.error_output()
    shutil.rmtree(tmp_path / "data")
    assert first.exit_code() == 0


def test_a_handler_that_ends_the_process_is_quarantined(up, tmp_path):
    data = tmp_path / "data"
    running = up(data)
    with connect(data, start=False) as client:
        client.start("add", {"how": "exit"}, key="fatal")
        for _ in range(3):
            assert running.exit_code() == 70
            running = up(data, waits=False)
        until(lambda: running.events("quarantined") or running.process.poll())
        assert running.process.poll() is None
        assert client.submit("add", {}).outcome(WAIT_S).value == 1


@pytest.mark.parametrize(("how", "code"), [("sleep", 3), ("spin in C", -signal.SIGPROF)])
def test_stuck_code_ends_the_process_and_is_named(up, tmp_path, how, code):
    data = tmp_path / "data"
    stuck = up(data, "--set", "stuck_after_ms=3000", MISBEHAVES="1")
    with connect(data, start=False) as client:
        order = client.submit("add", {"how": how})
        assert stuck.exit_code() == code
        assert "_misbehave" in stuck.error_output()
        up(data)
        assert order.outcome(WAIT_S).value == 1


def test_replicas_take_over_after_a_stop_and_a_kill(up, postgres_url):
    first = up(postgres_url, *REPLICA)
    second = up(postgres_url, *REPLICA)
    with connect(postgres_url, start=False) as client:
        assert client.submit("add", {}).outcome(WAIT_S).value == 1
        send_signal(first.process, signal.SIGTERM)
        assert first.exit_code() == 0
        assert client.submit("add", {}).outcome(WAIT_S).value == 2
        third = up(postgres_url, *REPLICA)
        send_signal(second.process, signal.SIGKILL)
        assert client.submit("add", {}).outcome(WAIT_S).value == 3
    assert raytx("down", "--data", postgres_url).exit_code == 0
    assert third.exit_code() == 0


@pytest.mark.parametrize("how", ["hold the interpreter", "block the actors"])
def test_a_blocked_replica_is_replaced(up, postgres_url, how):
    blocked = up(postgres_url, *REPLICA, MISBEHAVES="1")
    standby = up(postgres_url, *REPLICA)
    with connect(postgres_url, start=False) as client:
        assert client.submit("add", {"how": how}).outcome(WAIT_S).value == 1
    assert standby.events("taking_over")
    if how == "block the actors":
        assert blocked.exit_code() == 3
        (lost,) = blocked.events("replica_lost")
        assert "all actors have been blocked" in lost["message"]
        assert "_misbehave" in lost["message"]
