"""The tests of `history.py` that need processes, sockets or real time."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raytx.loadgen.clients.history import read_history


@pytest.fixture
def path(tmp_path):
    return tmp_path / "driver.jsonl"


def test_a_killed_writer_leaves_a_history_that_can_be_read(path):
    script = (
        "import os, sys; from pathlib import Path\n"
        "from raytx.loadgen.clients.history import HistoryWriter\n"
        "writer = HistoryWriter(Path(sys.argv[1]), 'victim')\n"
        "for number in range(5_000): writer.ok(writer.invoke(str(number)), f't{number}')\n"
        "os.kill(os.getpid(), 9)\n"
    )
    ended = subprocess.run([sys.executable, "-c", script, str(path)], check=False)
    assert ended.returncode == -9
    operations = read_history([path]).operations
    assert 4_000 < len(operations) <= 5_000
    for one in operations[:-1]:
        assert one.transaction == f"t{one.key}"
