import json
import subprocess
import sys
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

import pytest
from typer.testing import CliRunner

from actor_errors import WATCH, is_mistake, logged_mistakes
from child_processes import ChildProcess
from polling import WAIT_S, until
from raytx import RaytxError, connect
from raytx.cli.main import cli
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.shard.actor import Shard

SHOP = "raytx.actors.shop:app"
BROKEN_PROGRAM = f"""
import sys
from raytx import connect
from raytx.orchestrator.core.coordinator import Coordinator

Coordinator.__init__ = lambda core, *_, **__: core.moved_field
try:
    connect(sys.argv[1], app={SHOP!r}, in_process=True)
finally:
    sys.stdin.read()
"""


@contextmanager
def interrupted():
    """Expect that the block fails, and then let the test pass."""
    with pytest.raises(pytest.fail.Exception, match=r"(?s)unexpected exception.*moved_field"):
        yield
    WATCH.stop_watching()


def test_an_actor_that_crashes_interrupts_the_test(tmp_path, monkeypatch):
    monkeypatch.setattr(Coordinator, "__init__", lambda core, *_, **__: core.moved_field)
    with interrupted():
        with suppress(RaytxError):
            connect(tmp_path, app=SHOP, in_process=True)
        until(lambda: False)


def test_a_call_that_raises_interrupts_the_test(tmp_path, monkeypatch):
    async def status(shard):
        return shard.moved_field

    with connect(tmp_path, app=SHOP, in_process=True), monkeypatch.context() as changed:
        changed.setattr(Shard, "status", status)
        with interrupted():
            CliRunner().invoke(cli, ["status", "--data", str(tmp_path)])
            until(lambda: False)


def test_an_actor_in_another_process_interrupts_the_test(tmp_path):
    command = [sys.executable, "-c", BROKEN_PROGRAM, tmp_path]
    with ChildProcess(command, stdin=subprocess.PIPE) as program, interrupted():
        program.wait(WAIT_S)


@pytest.mark.parametrize("name", ["AttributeError", "RuntimeError", "InvariantViolation"])
def test_these_exceptions_are_mistakes(name):
    assert is_mistake(f"{name}: text")


@pytest.mark.parametrize("name", ["OSError", "SystemExit", "IndefiniteError", "OperationalError"])
def test_these_exceptions_are_faults_that_an_actor_must_expect(name):
    assert not is_mistake(f"{name}: text")


def test_a_mistake_from_before_the_test_is_ignored(tmp_path):
    now = datetime.now(UTC)
    event = {"time": now.isoformat(), "role": "log", "event": "crashed", "message": "KeyError: 1"}
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/log.jsonl").write_text(json.dumps(event))
    assert list(logged_mistakes(tmp_path, now)) == ["log: KeyError: 1"]
    assert list(logged_mistakes(tmp_path, now + timedelta(milliseconds=1))) == []
