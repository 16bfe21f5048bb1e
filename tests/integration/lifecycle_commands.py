"""Runs `raytx up`, `down` and other commands as processes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from typer.testing import CliRunner, Result

from polling import WAIT_S
from raytx.cli.main import cli
from raytx.storage.data_directory import DataDirectory


class LifecycleCommands:
    """Runs the command on one data directory.

    Commands that start or stop processes run as subprocesses. The others run in this process, which
    is faster.
    """

    def __init__(self, data: Path) -> None:
        self.data = data
        self.directory = DataDirectory(data)

    def __call__(self, *arguments: str, expect: int = 0, given: str | None = None) -> str:
        command = self.command(*arguments)
        done: subprocess.CompletedProcess[str] | Result
        if arguments[0] in {"up", "down"}:
            done = subprocess.run(
                command, capture_output=True, text=True, timeout=WAIT_S, check=False
            )
            code = done.returncode
        else:
            done = CliRunner().invoke(cli, command[command.index(arguments[0]) :], input=given)
            code = done.exit_code
        assert code == expect, f"{arguments}: {code}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def json(self, *arguments: str, expect: int = 0, given: str | None = None) -> dict:
        return json.loads(self(*arguments, "--json", expect=expect, given=given))

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "raytx.cli.main", *arguments, "--data", str(self.data)]

    def up(self) -> dict:
        return self.json("up", "--no-dashboard")
