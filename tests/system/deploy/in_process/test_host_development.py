"""Printing, logging, debugging, testing and inspecting an in-process deployment."""

from __future__ import annotations

import gc
import json
import logging
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from loguru import logger
from typer.testing import CliRunner

from polling import WAIT_S
from raytx import App, connect
from raytx.cli.main import cli
from system.deploy.in_process import inn
from system.deploy.in_process.inn import Stay, app, book, hooks


@pytest.mark.parametrize("where", ["flow", "book", "draft"])
def test_print_and_logging_reach_the_program(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture, where: str
) -> None:
    lines: list[str] = []
    sink = logger.add(lines.append, format="{message}")

    def write_everywhere():
        print("printed")  # noqa: T201
        logging.warning("logged")  # noqa: LOG015
        logger.info("loguru")

    hooks[where] = write_everywhere
    with connect(tmp_path, app=app, in_process=True) as client:
        transaction = book(client, "R1").transaction
    logger.remove(sink)
    assert capsys.readouterr().out == "printed\n"
    service = {"book": "rooms", "draft": "mail"}.get(where)
    step = f" transaction={transaction} service={service} step={where}" if service else ""
    assert caplog.messages == [f"logged{step}"]
    assert lines == ["loguru\n"]


def test_a_handlers_traceback_is_logged_and_shown(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = threading.Semaphore(0)
    hooks["book"] = lambda: attempts.release() or 1 / 0
    with connect(tmp_path, app=app, in_process=True) as client:
        client.submit("stay", {"room": "R1"}, key="R1")
        # The first failure has been reported once the second attempt begins.
        assert all(attempts.acquire(timeout=WAIT_S) for _ in range(2))
        outcome = client.cancel(key="R1").outcome(WAIT_S)
    assert "or 1 / 0" in caplog.text
    shown = CliRunner().invoke(cli, ["show", outcome.transaction, "--data", str(tmp_path)])
    assert "ZeroDivisionError" in shown.stdout
    assert {path.stat().st_mode & 0o777 for path in (tmp_path / "logs").iterdir()} == {0o600}


def test_the_programs_own_settings_are_left_alone(tmp_path: Path) -> None:
    def settings() -> list[object]:
        handlers = [signal.getsignal(number) for number in signal.valid_signals()]
        timer = signal.getitimer(signal.ITIMER_PROF)
        return [
            handlers,
            timer,
            gc.get_threshold(),
            sys.getswitchinterval(),
            [*logging.root.handlers],
        ]

    before = settings()
    frozen = gc.get_freeze_count()
    with connect(tmp_path, app=app, in_process=True) as client:
        book(client, "R1")
        assert settings() == before
        assert gc.get_freeze_count() <= frozen


DEBUGGED = """
import pdb
from raytx import Settings
def pause():
    breakpoint()
    print("resumed")
hooks[sys.argv[1]] = pause
with connect("data", app=app, settings=Settings(stuck_after_ms=5000), in_process=True) as client:
    outcome = book(client, "R1", deadline_ms=6000)
    print(outcome.status, [one["restarts"] for one in client.deployment.statuses()])
"""


def test_a_pause_in_a_debugger_expires_nothing(tmp_path: Path) -> None:
    programs = []
    for where in ("flow", "book", "draft"):
        (tmp_path / where).mkdir()
        text = f"from raytx import connect\n{inn.IMPORT}{DEBUGGED}"
        programs.append(
            subprocess.Popen(
                [sys.executable, "-c", text, where],
                cwd=tmp_path / where,
                env=inn.environment(PYTHONBREAKPOINT=""),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
    for program in programs:
        assert "pause()" in program.stdout.readline()
    # The pause outlasts the flow's time limit, the call's timeout, the watchdog and the deadline.
    time.sleep(7)
    for program in programs:
        output, _ = program.communicate("continue\n", timeout=WAIT_S)
        assert output.count("resumed") == 1, output
        assert output.endswith("COMMITTED [0, 0, 0, 0]\n"), output


@pytest.mark.parametrize("deployed", [lambda: app, lambda: App(app.services, app.flows)])
def test_commands_work_beside_the_program(tmp_path: Path, deployed) -> None:
    def raytx(*arguments: str) -> dict:
        result = CliRunner().invoke(cli, [*arguments, "--data", str(tmp_path), "--json"])
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    with connect(tmp_path, app=deployed(), in_process=True) as client:
        handle = client.submit("stay", Stay(room="R1", needs_approval=True), key="R1")
        handle.waiting().answer()
        assert {one["state"] for one in raytx("status")["actors"]} == {"serving"}
        raytx("pause", "--flow", "stay", "--reason", "a test")
        raytx("signal", "R1", "approval", "{}")
        shown = raytx("show", handle.outcome(WAIT_S).transaction)
        assert [step["service"] for step in shown["steps"]] == ["mail", "rooms"]


@pytest.mark.parametrize("command", ["reload", "down"])
def test_commands_never_signal_the_program(tmp_path: Path, command: str) -> None:
    with connect(tmp_path, app=app, in_process=True) as client:
        result = CliRunner().invoke(cli, [command, "--data", str(tmp_path)])
        assert result.exit_code != 0
        assert "program" in f"{result.output}{result.exception}"
        assert book(client, "R1").value == "R1"


def test_a_command_that_needs_the_models_says_why_it_lacks_them(tmp_path: Path) -> None:
    with connect(tmp_path, app=App(app.services, app.flows), in_process=True):
        for command in (["query", "rooms", "booked"], ["audit"]):
            result = CliRunner().invoke(cli, [*command, "--data", str(tmp_path), "--json"])
            assert "other programs cannot import it" in result.output
