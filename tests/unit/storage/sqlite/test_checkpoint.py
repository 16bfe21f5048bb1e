"""When the owner checkpoints, what happens after a failure, and which readers are logged."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import errno
import sqlite3
from pathlib import Path

import pytest

from raytx.errors import DefiniteError
from raytx.storage.sqlite import checkpoint
from raytx.storage.sqlite.database import OwnedDatabase, create_database, open_reader
from raytx.storage.sqlite.disk import REAL_FILES
from raytx.storage.sqlite.disk_failure import has_failed
from raytx.testing.disk.simulated_disk import SimulatedDisk
from unit.storage.sqlite.checkpoint_fixtures import (
    PAGES,
    SCHEMA,
    database,  # noqa: F401 - a fixture
    put,
    wal_bytes,
)


def test_a_long_write_ahead_log_is_checkpointed_and_reused_from_its_start(
    database: OwnedDatabase,
) -> None:
    for number in range(0, 2_000, 10):
        put(database, number)
    assert wal_bytes(database) < 3 * PAGES * 4_120
    database.close()
    left = {found.name for found in database.path.parent.iterdir()}
    assert left == {"shop.sqlite", "shop.sqlite.mark", "shop.sqlite.lock"}


def test_a_successor_checkpoints_the_long_write_ahead_log_of_a_killed_owner(
    database: OwnedDatabase,
) -> None:
    database.wal.limit(1_000_000)
    for number in range(0, 1_000, 10):
        put(database, number)
    long = wal_bytes(database)
    assert long > 10 * PAGES * 4_120
    # This reader keeps the index open, as another process would.
    reader = open_reader(database.path)
    reader.execute("COMMIT")
    REAL_FILES.abandon(database.connection, database.path)
    database.wal.close()
    database._lock.release()
    successor = OwnedDatabase(database.path, "shop", "run", reserved_bytes=0)
    successor.wal.limit(PAGES)
    for number in range(1_000, 3_000, 10):
        put(successor, number)
    assert wal_bytes(successor) <= long + 3 * PAGES * 4_120
    reader.close()
    successor.close()


def test_the_owner_does_not_wait_for_a_long_running_reader(
    database: OwnedDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited = []
    monkeypatch.setattr(checkpoint, "READERS_MS_MAX", -1)
    monkeypatch.setattr(
        type(database.wal),
        "_wait_for_readers",
        lambda wal, pages, wait_ms: waited.append(wait_ms) or wal._copied,
    )
    put(database, 0)
    reader = open_reader(database.path)
    for number in range(10, 2_000, 10):
        put(database, number)
    assert set(waited) == {0}
    reader.close()
    database.close()


@pytest.mark.parametrize("failing", ["the write-ahead log", "the database"])
def test_a_failed_checkpoint_stops_the_owner_and_its_successor_copies_the_database(
    failing: str,
) -> None:
    disk = SimulatedDisk(1)
    path = Path("/data/shop.sqlite")
    create_database(path, SCHEMA, "shop", disk.files)
    database = OwnedDatabase(path, "shop", "run", files=disk.files, reserved_bytes=0)
    database.wal.limit(PAGES)
    while not database.wal.is_due():
        put(database, 10 * database.sequence)
    disk.fail(
        "sync",
        errno.EIO,
        path="-wal" if failing == "the write-ahead log" else "shop.sqlite",
        applied=False,
    )
    with pytest.raises(sqlite3.OperationalError) as caught:
        database.begin()
    assert caught.value.sqlite_errorcode == sqlite3.SQLITE_IOERR_FSYNC
    assert has_failed(disk.files, path)
    disk.process_kill(path)
    before = disk.find(str(path))
    OwnedDatabase(path, "shop", "run", files=disk.files, reserved_bytes=0).close()
    assert disk.find(str(path)) is not before


def test_an_error_of_the_last_checkpoint_is_noticed_too() -> None:
    disk = SimulatedDisk(1)
    path = Path("/data/shop.sqlite")
    create_database(path, SCHEMA, "shop", disk.files)
    database = OwnedDatabase(path, "shop", "run", files=disk.files, reserved_bytes=0)
    put(database, 1)
    disk.fail("sync", errno.EIO, path="shop.sqlite", applied=False)
    with pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
        database.close()
    assert has_failed(disk.files, path)
    # The write-ahead log still has every page.
    assert disk.find(f"{path}-wal") is not None
    OwnedDatabase(path, "shop", "run", files=disk.files, reserved_bytes=0).close()


def test_a_database_whose_first_checkpoint_fails_is_not_created() -> None:
    disk = SimulatedDisk(1)
    path = Path("/data/shop.sqlite")
    disk.fail("sync", errno.EIO, path="shop.sqlite.new", applied=False, after=1)
    with pytest.raises(DefiniteError, match="cannot create"):
        create_database(path, SCHEMA, "shop", disk.files)
    assert disk.find(str(path)) is None
    create_database(path, SCHEMA, "shop", disk.files)


def test_no_connection_checkpoints_automatically(tmp_path: Path) -> None:
    path = tmp_path / "shop.sqlite"
    create_database(path, SCHEMA, "shop")
    for mode in ("rw", "ro"):
        connection = REAL_FILES.connect(path, mode)  # type: ignore[arg-type]
        assert connection.execute("PRAGMA wal_autocheckpoint").fetchone() == (0,)
        connection.close()


@pytest.mark.parametrize("mode", ["DELETE", "TRUNCATE", "PERSIST"])
def test_write_ahead_logging_is_restored_after_another_program_turned_it_off(
    tmp_path: Path, mode: str
) -> None:
    path = tmp_path / "shop.sqlite"
    create_database(path, SCHEMA, "shop")
    connection = sqlite3.connect(path)
    assert connection.execute(f"PRAGMA journal_mode = {mode}").fetchone() == (mode.lower(),)
    connection.close()
    owned = OwnedDatabase(path, "shop", "run", reserved_bytes=0)
    put(owned, 1)
    assert wal_bytes(owned) > 0
    owned.close()


@pytest.mark.parametrize("barred", [False, True])
def test_an_abandoned_connection_keeps_the_write_ahead_log(
    database: OwnedDatabase, barred: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(database, 1)
    before = wal_bytes(database)
    if barred:

        def refuse(*_: object) -> None:
            raise sqlite3.OperationalError("unable to open database file")

        monkeypatch.setattr(type(REAL_FILES), "connect", refuse)
    REAL_FILES.abandon(database.connection, database.path)
    assert wal_bytes(database) == before


def test_a_write_ahead_log_pinned_by_a_reader_never_outgrows_the_disk(tmp_path: Path) -> None:
    """Otherwise no checkpoint would fit once the reader is done, and the disk would stay full."""
    disk = SimulatedDisk(1)
    path = Path("/data/shop.sqlite")
    disk.shared_memory = tmp_path
    create_database(path, SCHEMA, "shop", disk.files)
    database = OwnedDatabase(path, "shop", "run", files=disk.files, reserved_bytes=1 << 20)
    database.wal.limit(PAGES)
    put(database, 0)
    reader = disk.reader(path)
    reader.execute("BEGIN")
    reader.execute("SELECT count(*) FROM items").fetchone()
    disk.capacity = disk.used + (20 << 20)
    number = 0
    while database.has_room(1):
        number += 10
        put(database, number)
    assert disk.used < disk.capacity - (5 << 20)
    # Transactions that have already begun can still finish.
    for _ in range(20):
        number += 10
        put(database, number, 1)
    assert not database.has_room(5_000)
    reader.close()
    assert database.has_room(10_000)
    put(database, number + 10)
    assert disk.crashes.get("disk_full") is None
    database.close()
