"""The faults that lose writes keep every synced commit, and expose a store that skips its sync."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from contextlib import closing, contextmanager

import pytest

from child_processes import ChildProcess
from raytx.errors import DefiniteError
from raytx.loadgen.chaos.fault_plan import LOSS_KINDS, SERVER_KINDS, TOTAL, FaultKind, make_plan
from raytx.loadgen.chaos.faults import choose_fault, possible_kinds
from raytx.loadgen.chaos.lost_writes import PowerCuts, ServerCrashes
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.storage.data_directory import DataDirectory
from raytx.storage.engines import place_at
from raytx.storage.processes import identify
from raytx.storage.tables import ServiceChanges
from raytx.testing.disk.sync_shim import SyncShim, can_build
from raytx.testing.postgres_server import PostgresServer

pytestmark = pytest.mark.skipif(not can_build(), reason="no C compiler is installed")

# Commits the numbers up to 30. The last ten commits use the given level of `synchronous`. The
# write-ahead log is short, so it restarts from its beginning several times before those.
OWNER = """
import sys
from raytx.storage.data_directory import DataDirectory
from raytx.storage.tables import ServiceChanges

tables = DataDirectory(sys.argv[1]).open_service("stock", "run")
tables.database.files.wal_pages = 4
for number in range(1, 31):
    if number == 21:
        tables.database.files.wal_pages = 1_000
        tables.database.connection.execute(f"PRAGMA synchronous = {sys.argv[2]}")
    tables.database.wal.limit(tables.database.files.wal_pages)
    tables.begin()
    tables.write(ServiceChanges(meta=[("number", number)]))
    tables.commit()
print("committed", flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def shim(tmp_path_factory):
    return SyncShim(tmp_path_factory.mktemp("shim"))


@contextmanager
def owner(data, synchronous, environment):
    DataDirectory(data).create_stores(["stock"])
    command = [sys.executable, "-c", OWNER, str(data), synchronous]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ChildProcess(command, env=os.environ | environment, **pipes) as process:
        try:
            assert process.stdout.readline() == b"committed\n"
            yield process
        finally:
            process.kill()


def lose_power(shim, data, kind, synchronous):
    counts = Counter()
    cuts = PowerCuts(shim, data, counts)
    with owner(data, synchronous, shim.environment(tracks=True)) as process:
        if kind is FaultKind.POWER:
            cuts.cut("stock", [identify(process.pid)])
        else:
            with cuts.blackout([identify(process.pid)]):
                process.kill()
    assert list(cuts.problems()) == []
    return counts["unsynced_logs_cut"]


def stored_number(data):
    with closing(place_at(data).read_service("stock")) as snapshot:
        return snapshot.meta["number"]


@pytest.mark.parametrize("kind", [FaultKind.POWER, FaultKind.BLACKOUT])
def test_a_power_cut_keeps_every_synced_commit(shim, tmp_path, kind):
    assert lose_power(shim, tmp_path, kind, "FULL") == 0
    with closing(DataDirectory(tmp_path).open_service("stock", "run")) as tables:
        assert tables.meta("number") == 30


@pytest.mark.parametrize("kind", [FaultKind.POWER, FaultKind.BLACKOUT])
def test_a_power_cut_exposes_a_store_that_does_not_sync(shim, tmp_path, kind):
    assert lose_power(shim, tmp_path, kind, "OFF") == 1
    assert stored_number(tmp_path) == 20
    with pytest.raises(DefiniteError, match="older copy"):
        DataDirectory(tmp_path).open_service("stock", "run")


def test_an_actor_without_the_library_loses_nothing_and_fails_the_run(shim, tmp_path):
    cuts = PowerCuts(shim, tmp_path, Counter())
    with owner(tmp_path, "OFF", {}) as process:
        cuts.cut("stock", [identify(process.pid)])
    assert stored_number(tmp_path) == 30
    assert list(cuts.problems()) == ["stock ignored LD_PRELOAD, so its power cuts lost no writes"]


@pytest.mark.parametrize("kind", sorted(SERVER_KINDS))
def test_a_server_crash_exposes_a_store_that_does_not_sync(postgres_installed, kind):
    with PostgresServer(fsync="off", autovacuum="off", bgwriter_lru_maxpages="0") as server:
        place = place_at(server.url)
        place.create_stores(["stock"])
        started = server.sql("SELECT pg_postmaster_start_time()")
        with (
            closing(place.open_service("stock", "run")) as tables,
            ServerCrashes(server).crashing(kind),
        ):
            for number, synchronous in enumerate(["on", "on", "off"], 1):
                tables.rows(f"SET synchronous_commit = {synchronous}")
                tables.begin()
                tables.write(ServiceChanges(meta=[("number", number)]))
                tables.commit()
        assert stored_number(server.url) == 2
        assert server.sql("SELECT pg_postmaster_start_time()") == started


def test_each_engine_gets_the_losses_that_it_can_have():
    on_files = ChaosOptions()
    on_server = ChaosOptions(postgres=True)
    assert possible_kinds(on_files) & LOSS_KINDS == {FaultKind.POWER, FaultKind.BLACKOUT}
    assert possible_kinds(on_server) & LOSS_KINDS == LOSS_KINDS - {FaultKind.POWER}
    plan = make_plan(1, 360, ["log", "stock", "shard-0"], possible_kinds(on_files))
    assert [plan.kinds()[kind] for kind in TOTAL] == [2, 2]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"faults": "backend"}, "backend would crash PostgreSQL.*--postgres"),
        ({"faults": "power", "postgres": True}, "power need database files"),
        ({"postgres": True, "disk_mb": 512}, "drop --data and --disk-mb"),
        ({"postgres": True, "failovers": 1}, "separate run"),
    ],
)
def test_impossible_losses_are_refused(options, message):
    with pytest.raises(DefiniteError, match=message):
        choose_fault(ChaosOptions(**options))


@pytest.mark.parametrize("faults", ["wal-writer", "blackout"])
def test_a_server_that_the_run_has_not_started_is_never_crashed(postgres_url, faults):
    options = ChaosOptions(faults=faults, data=place_at(postgres_url).path)
    with pytest.raises(DefiniteError, match="must start its own server"):
        choose_fault(options)
