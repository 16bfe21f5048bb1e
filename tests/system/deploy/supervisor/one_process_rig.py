"""Runs `raytx up --in-process`, and reads its events."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from itertools import count

import pytest
from typer.testing import CliRunner

from child_processes import ChildProcess
from polling import WAIT_S
from raytx.cli.main import cli
from signals import send_signal


class OneProcess:
    def __init__(self, process, log):
        self.process = process
        self._log = log

    def await_start(self):
        line = self.process.stdout.readline()
        assert line, self._log.read_text()
        return json.loads(line)

    def events(self, *names):
        """Every line of stderr must be JSON."""
        lines = self._log.read_text().splitlines()
        return [one for one in map(json.loads, lines) if one.get("event") in names]

    def exit_code(self):
        return self.process.wait(WAIT_S)

    def error_output(self):
        return self._log.read_text()


@pytest.fixture
def up(request, tmp_path, monkeypatch):
    """Starts the app that the test's module names as `APP`."""
    app = request.module.APP
    code = tmp_path / "code"
    code.mkdir()
    shutil.copy(app, code)
    monkeypatch.chdir(code)
    monkeypatch.setattr(sys, "path", [str(code), *sys.path])
    numbers = count()

    def start(data, *options, waits=True, **variables):
        command = [
            sys.executable,
            "-m",
            "raytx.cli.main",
            "up",
            "--in-process",
            "--data",
            str(data),
        ]
        command += ["--app", f"{app.stem}:app", "--log-format", "json", *options]
        log = tmp_path / f"{next(numbers)}.log"
        with log.open("w") as errors:
            process = ChildProcess(
                command, stdout=subprocess.PIPE, stderr=errors, env=os.environ | variables
            )
        stack.enter_context(process)
        stack.callback(send_signal, process, signal.SIGKILL)
        started = OneProcess(process, log)
        if waits:
            started.await_start()
        return started

    with ExitStack() as stack:
        yield start
    sys.modules.pop(app.stem, None)


def raytx(*words):
    return CliRunner().invoke(cli, list(map(str, words)))
