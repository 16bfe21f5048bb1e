"""`raytx backup` as a user sees it: its summary, its errors, and the files left after a kill."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.actors.shop import app as shop
from raytx.storage.data_directory import DataDirectory

# This program signals itself as soon as it has copied something.
KILLED = """
import os, sys
from raytx.admin.data import backup
from raytx.cli.commands import build_cli
number = int(sys.argv.pop())
backup._check_room = lambda *_: os.kill(os.getpid(), number)
build_cli("raytx.actors.shop:app")()
"""


@pytest.fixture
def data(tmp_path: Path) -> Path:
    directory = DataDirectory(tmp_path / "data")
    directory.prepare()
    directory.create_stores(shop.by_service)
    return directory.path


@pytest.fixture
def run():
    runner = CliRunner()
    commands = build_cli("raytx.actors.shop:app")
    return lambda *arguments: runner.invoke(commands, ["backup", *map(str, arguments)])


def test_the_summary_is_printed_as_text_and_as_json(run, data: Path, tmp_path: Path) -> None:
    done = run(tmp_path / "one", "--data", data)
    assert done.exit_code == 0, done.stderr
    assert done.stdout.startswith(f"backup of {data} at 20")
    assert re.search(r"0 transactions; \d{3} KiB in ", done.stdout)
    plain = json.loads(run(tmp_path / "two", "--data", data, "--json").stdout)
    assert plain["backup"] == str(tmp_path / "two")
    assert plain["source"] == str(data)
    assert plain["transactions"] == 0
    assert plain["open"] == 0
    assert plain["bytes"] > 0


def test_usage_errors_are_refused(run, data: Path, tmp_path: Path) -> None:
    inside = run(data / "copy", "--data", data)
    assert inside.exit_code == 2
    assert inside.stderr.startswith(f"error E_DATA_DIR: backup {data}/copy: it is inside")
    nothing = run(tmp_path / "copy", "--data", tmp_path / "other")
    assert nothing.exit_code == 2
    assert "no deployment has ever run" in nothing.stderr
    DataDirectory(data).service_path("payment").unlink()
    lost = run(tmp_path / "copy", "--data", data)
    assert lost.exit_code == 2
    assert "payment.sqlite: it is missing" in lost.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["data"]


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGTERM, 130), (signal.SIGKILL, -signal.SIGKILL)]
)
def test_an_interrupted_backup_does_not_get_its_final_name(
    run, data: Path, tmp_path: Path, number: int, code: int
) -> None:
    to = tmp_path / "copy"
    command = [sys.executable, "-c", KILLED, "backup", str(to), "--data", str(data)]
    ended = subprocess.run([*command, str(int(number))], capture_output=True, check=False)
    assert ended.returncode == code, ended.stderr
    found = list(tmp_path.glob("copy*"))
    assert len(found) == (number == signal.SIGKILL)
    again = run(to, "--data", data)
    assert again.exit_code == 0
    assert again.stderr == "".join(
        f"raytx: {path} was left behind by an interrupted backup: delete it\n" for path in found
    )
