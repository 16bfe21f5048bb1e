"""The tests of `machine.py` that need processes, sockets or real time."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import typer
from typer.testing import CliRunner

from raytx.cli.doctor import doctor
from raytx.doctor import Diagnosis
from raytx.doctor.machine import FSYNCS, Machine


def test_the_properties_of_this_machine_can_be_read(tmp_path: Path) -> None:
    machine = Machine(tmp_path / "data", watch_s=0.001)
    assert machine.package("msgspec")
    assert not machine.package("no-such-package")
    assert machine.file_system()
    assert machine.free_bytes() > 0
    assert len(machine.fsync_ms()) == FSYNCS
    assert machine.locks()
    assert abs(machine.clock()[0]) < 10
    assert machine.open_files() > 0
    assert machine.memory_bytes() > 0
    assert machine.processors() > 0
    assert machine.listens(0) == ""
    # No file was left, and no directory created
    assert list(tmp_path.iterdir()) == []


def test_a_port_in_use_is_detected(tmp_path: Path) -> None:
    import socket  # noqa: PLC0415 - here only

    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        assert Machine(tmp_path).listens(taken.getsockname()[1])


def told(arguments: list[str]) -> Any:
    cli = typer.Typer()
    cli.command()(doctor)
    return CliRunner().invoke(cli, arguments)


def test_the_command_prints_json_and_exits_with_1_on_a_failed_check(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    bad = told(["--data", str(file), "--no-ray", "--json"])
    assert bad.exit_code == 1
    found = json.loads(bad.stdout)
    assert not found["ok"]
    (finding,) = [Diagnosis(**one) for one in found["checks"] if one["check"] == "data directory"]
    assert finding.health == "bad"
    assert finding.do == "name a directory"


def test_the_command_shows_a_table(tmp_path: Path) -> None:
    shown = told(["--data", str(tmp_path / "data"), "--no-ray"])
    assert "what to do" in shown.stdout
    assert "flock excludes a second owner" in shown.stdout
