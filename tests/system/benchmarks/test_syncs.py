"""The library that slows and counts syncs, and the report of the counts."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from benchmarks.syncs import count_by_store
from raytx.testing.disk.sync_shim import Sync, can_build, temporary_shim

SYNCING = """
import os, sys, time
from raytx.testing.disk.sync_shim import count_recorded
with open(sys.argv[1], "w") as file:
    began_s = time.monotonic()
    os.fsync(file)
    os.fdatasync(file)
    print(count_recorded(), time.monotonic() - began_s >= 0.1)
"""


@pytest.mark.slow
@pytest.mark.skipif(not can_build(), reason="no C compiler is installed")
def test_both_kinds_of_sync_are_delayed_and_recorded(tmp_path):
    path = tmp_path.resolve() / "a file"
    with temporary_shim() as shim:
        environment = os.environ | shim.environment(delay_ms=50, records=True)
        printed = subprocess.check_output([sys.executable, "-c", SYNCING, path], env=environment)
        assert printed.split() == [b"2", b"True"]
        assert [one.path for one in shim.syncs()] == [str(path)] * 2


def test_syncs_are_counted_by_database():
    paths = ["/d/log/log.sqlite-wal", "/d/log/log.sqlite", "/d/stock.sqlite-wal", "/d/log"]
    counts = count_by_store(Sync(0, path) for path in [*paths, "/pg/data/pg_wal/0001"])
    assert counts == {"log": 2, "stock": 1, "other": 1, "pg_wal": 1}
