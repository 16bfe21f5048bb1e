"""The tests of `checkpoint.py` that need processes, sockets or real time."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import subprocess
import sys

import pytest

from raytx.definitions.settings import LogLevel
from raytx.storage.sqlite.checkpoint import readers_of
from raytx.storage.sqlite.database import OwnedDatabase
from raytx.telemetry.event_log import configure_logging
from unit.storage.sqlite.checkpoint_fixtures import (
    PAGES,
    database,  # noqa: F401 - a fixture
    put,
    wal_bytes,
)


def test_a_long_running_reader_of_an_old_state_is_logged(
    database: OwnedDatabase, capsys: pytest.CaptureFixture[str]
) -> None:
    configure_logging("shop", None, LogLevel.INFO)
    program = (
        "import sys; from pathlib import Path;"
        "from raytx.storage.sqlite.database import open_reader;"
        "reader = open_reader(Path(sys.argv[1])); print('reads', flush=True); sys.stdin.read()"
    )
    other = subprocess.Popen(
        [sys.executable, "-c", program, str(database.path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert other.stdout is not None
    assert other.stdout.readline() == "reads\n"
    assert readers_of(database.path) == [other.pid]
    for number in range(0, 2_000, 10):
        put(database, number)
    held = wal_bytes(database)
    other.communicate()
    reported = [line for line in capsys.readouterr().err.splitlines() if "checkpoint_held" in line]
    # The reader is logged each time the write-ahead log doubles.
    assert 2 <= len(reported) <= 5
    assert all(f"process {other.pid} is reading an old snapshot" in line for line in reported)
    assert readers_of(database.path) == []
    for number in range(2_000, 4_000, 10):
        put(database, number)
    assert wal_bytes(database) <= held + 2 * PAGES * 4_120
    database.close()
