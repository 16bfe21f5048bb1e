"""Full disks that look like failed disks: quotas, file size limits and thin volumes."""

from __future__ import annotations

import errno
import sqlite3
from pathlib import Path

import pytest

from raytx.errors import DefiniteError
from raytx.storage.sqlite.database import OwnedDatabase, create_database
from raytx.storage.sqlite.disk_failure import REFILL_EVERY_MS, has_failed, is_full
from raytx.testing.disk.simulated_disk import SimulatedDisk
from raytx.wire.records import Ended
from unit.orchestrator.transaction_log.log_bench import COMMIT, NOW, begun, decided, statuses
from unit.storage.disk_bench import LOG, TEMPLATE, Shard, open_log

PATH = Path("/data/shop.sqlite")
SCHEMA = "CREATE TABLE items (name TEXT PRIMARY KEY);"
RESERVED = 1 << 20


def opened(disk: SimulatedDisk, reserved: int = RESERVED) -> OwnedDatabase:
    return OwnedDatabase(PATH, "shop", "run", files=disk.files, reserved_bytes=reserved)


def quota_disk(used_up: bool = False) -> SimulatedDisk:
    disk = SimulatedDisk(1)
    create_database(PATH, SCHEMA, "shop", disk.files)
    disk.error_when_full = errno.EDQUOT
    if used_up:
        disk.capacity = disk.used
    return disk


def put(database: OwnedDatabase, name: str, size: int = 9_000) -> None:
    database.begin()
    database.connection.execute("INSERT INTO items VALUES (?)", (name.ljust(size, "x"),))
    database.commit()


def count(database: OwnedDatabase) -> int:
    (found,) = database.connection.execute("SELECT count(*) FROM items").fetchone()
    return int(found)


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT, errno.EFBIG])
def test_a_log_without_space_refuses_new_transactions_and_finishes_open_ones(error: int) -> None:
    disk = TEMPLATE.fork(1)
    disk.error_when_full = error
    shard = Shard(open_log(disk))
    txns = [shard.id() for _ in range(20)]
    shard.append(*(begun(txn, f"k{txn}") for txn in txns))
    disk.capacity = disk.used
    while statuses(shard.append(begun(shard.id(), f"filler {shard.counter}"))) != ["FULL"]:
        continue
    for txn in txns:
        assert statuses(shard.append(decided(txn, COMMIT), Ended(txn, NOW))) == ["STORED", "STORED"]
    assert not has_failed(disk.files, LOG)
    disk.capacity = None
    shard.append(begun(shard.id(), "soon"), now_ms=NOW)
    assert statuses(shard.append(begun(shard.id(), "later"), now_ms=NOW + 2 * REFILL_EVERY_MS)) == [
        "STORED"
    ]


def test_opening_a_database_waits_while_the_quota_is_exhausted() -> None:
    disk = quota_disk(used_up=True)
    with pytest.raises(sqlite3.OperationalError, match="full: Disk quota exceeded") as caught:
        opened(disk, 0)
    assert is_full(caught.value)
    disk.capacity = None
    opened(disk).close()
    assert not has_failed(disk.files, PATH)


def test_an_exhausted_quota_during_a_checkpoint_releases_the_reserved_space() -> None:
    disk = quota_disk()
    database = opened(disk)
    database.wal.limit(50)
    while not database.wal.is_due():
        put(database, str(database.sequence))
    before = count(database)
    disk.capacity = disk.used
    put(database, "on the reserved space")
    assert count(database) == before + 1
    assert not database.has_room(1)
    disk.capacity = None
    assert database.has_room(2 * REFILL_EVERY_MS)
    assert not has_failed(disk.files, PATH)


def test_an_exhausted_quota_during_creation_is_reported() -> None:
    disk = SimulatedDisk(1, capacity=5_000)
    disk.error_when_full = errno.EDQUOT
    with pytest.raises(DefiniteError, match="quota"):
        create_database(PATH, SCHEMA, "shop", disk.files)


def test_copying_a_failed_database_waits_while_the_quota_is_exhausted() -> None:
    disk = quota_disk()
    database = opened(disk)
    put(database, "pen")
    disk.fail("sync", errno.EIO, path="-wal", applied=False)
    with pytest.raises(sqlite3.OperationalError):
        put(database, "ink")
    disk.process_kill(PATH)
    for room in range(0, 60_000, 5_000):
        disk.capacity = disk.used + room
        try:
            opened(disk, 0).close()
        except (sqlite3.Error, OSError) as error:
            # Some of these sizes leave enough room for the copy.
            assert is_full(error)
    disk.capacity = None
    database = opened(disk)
    assert count(database) in (1, 2)


def test_the_high_water_mark_lags_behind_on_a_full_disk() -> None:
    """Some file systems write a changed block to a new location, which needs free space."""
    disk = quota_disk()
    database = opened(disk)
    disk.fail("write", errno.ENOSPC, path=".mark", times=3, applied=False)
    for name in "abcde":
        put(database, name)
    disk.process_kill(PATH)
    database = opened(disk)
    assert count(database) == 5


def test_a_transient_write_failure_does_not_cause_a_copy() -> None:
    """Another process has freed some space meanwhile, but perhaps not enough for a copy."""
    disk = quota_disk()
    database = opened(disk)
    put(database, "pen")
    disk.fail("write", errno.EDQUOT, path="-wal", applied=False)
    with pytest.raises(sqlite3.OperationalError):
        put(database, "ink")
    assert not has_failed(disk.files, PATH)
    disk.process_kill(PATH)
    assert count(opened(disk)) == 1


def test_a_file_counts_as_broken_if_only_that_file_rejects_writes() -> None:
    disk = quota_disk()
    database = opened(disk)
    disk.fail("write", errno.EIO, path="-wal", times=100, applied=False)
    with pytest.raises(sqlite3.OperationalError):
        put(database, "pen")
    disk.process_kill(PATH)
    with pytest.raises(sqlite3.OperationalError):
        opened(disk)
    assert has_failed(disk.files, PATH)
    disk.heal()
    before = disk.find(str(PATH))
    assert count(opened(disk)) == 0
    assert disk.find(str(PATH)) is not before


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize(
    ("operation", "file"), [("sync", "-wal"), ("sync", ".mark"), ("sync_directory", "")]
)
def test_a_sync_that_runs_out_of_space_counts_as_a_failed_sync(
    error: int, operation: str, file: str
) -> None:
    """A thin volume may have less space than it promised; the kernel marks the pages clean."""
    disk = quota_disk()
    disk.fail(operation, error, path=file, times=2, applied=False)  # type: ignore[arg-type]
    with pytest.raises((sqlite3.Error, OSError)) as caught:
        opened(disk)
    assert not is_full(caught.value)
    assert has_failed(disk.files, PATH)
    disk.heal()
    disk.process_kill(PATH)
    database = opened(disk)
    put(database, "pen")
    disk.power_loss()
    assert count(opened(disk)) == 1
