"""The simulated disk loses unsynced data, fills up, fails and kills processes."""

from __future__ import annotations

import errno
import sqlite3
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raytx.storage.sqlite.database import OwnedDatabase, create_database, open_reader
from raytx.testing.disk.simulated_disk import Crashed, SimulatedDisk

if TYPE_CHECKING:
    from raytx.storage.sqlite.disk import DataFile

DIRECTORY = Path("/data")
PATH = DIRECTORY / "shop.sqlite"
FILE = DIRECTORY / "file"
SEEDS = range(60)


def written(disk: SimulatedDisk, content: bytes = b"new") -> DataFile:
    file = disk.files.open(FILE, create=True)
    file.write(content, 0)
    return file


def durable_file(seed: int, content: bytes) -> SimulatedDisk:
    disk = SimulatedDisk(seed)
    written(disk, content).sync()
    disk.files.sync_directory(DIRECTORY)
    return disk


def read(disk: SimulatedDisk) -> bytes | None:
    return disk.contents().get(str(FILE))


def test_synced_data_survives_and_unsynced_data_may_be_lost() -> None:
    found = set()
    for seed in SEEDS:
        disk = durable_file(seed, b"old")
        disk.files.open(FILE).write(b"new", 0)
        disk.power_loss()
        found.add(read(disk))
    # The results also include some torn writes.
    assert {b"old", b"new"} < found


def test_a_synced_write_is_never_lost() -> None:
    for seed in SEEDS:
        disk = durable_file(seed, b"old")
        file = disk.files.open(FILE)
        file.write(b"new", 0)
        file.sync()
        disk.power_loss()
        assert read(disk) == b"new"


def test_any_subset_of_the_unsynced_writes_may_survive() -> None:
    found = set()
    for seed in range(200):
        disk = durable_file(seed, bytes(1024))
        file = disk.files.open(FILE)
        file.write(b"a" * 512, 0)
        file.write(b"b" * 512, 512)
        disk.power_loss()
        content = read(disk)
        assert content is not None
        found.add((content[:1], content[512:513]))
    assert {(b"a", b"\0"), (b"\0", b"b"), (b"a", b"b"), (b"\0", b"\0")} <= found


def test_only_the_last_write_is_torn_within_a_sector() -> None:
    for seed in range(200):
        disk = durable_file(seed, bytes(2048))
        file = disk.files.open(FILE)
        file.write(b"a" * 1024, 0)
        file.write(b"b" * 1024, 1024)
        disk.power_loss()
        content = read(disk)
        assert content is not None
        if b"b" in content:
            assert content[:1024].count(b"a") % 512 == 0


def test_a_new_name_is_durable_after_a_sync_of_its_directory() -> None:
    found = set()
    for seed in SEEDS:
        disk = SimulatedDisk(seed)
        written(disk).sync()
        disk.power_loss()
        found.add(read(disk))
    assert found == {None, b"new"}


def test_a_rename_is_durable_after_a_sync_of_its_directory_and_is_atomic() -> None:
    found = set()
    for seed in SEEDS:
        disk = durable_file(seed, b"old")
        disk.files.rename(FILE, PATH)
        disk.power_loss()
        found.add(frozenset(disk.contents()))
    assert found == {frozenset({str(FILE)}), frozenset({str(PATH)})}


def test_a_killed_process_loses_nothing_that_it_wrote() -> None:
    disk = durable_file(1, b"old")
    file = disk.files.open(FILE)
    file.write(b"new", 0)
    disk.process_kill(FILE)
    assert read(disk) == b"new"
    with pytest.raises(Crashed):
        file.sync()


def test_a_failed_sync_marks_the_pages_clean() -> None:
    disk = durable_file(1, b"old")
    file = disk.files.open(FILE)
    file.write(b"new", 0)
    disk.fail("sync", errno.EIO, applied=False)
    with pytest.raises(OSError, match="Input/output error"):
        file.sync()
    # The second sync succeeds, but writes nothing.
    file.sync()
    disk.power_loss()
    assert read(disk) == b"old"


@pytest.mark.parametrize("applied", [True, False])
def test_a_failed_write_may_or_may_not_be_applied(applied: bool) -> None:
    disk = durable_file(1, b"old")
    disk.fail("write", errno.EIO, after=1, times=1, applied=applied)
    file = disk.files.open(FILE)
    file.write(b"one", 0)
    with pytest.raises(OSError, match="Input/output error"):
        file.write(b"two", 0)
    assert read(disk) == (b"two" if applied else b"one")
    file.write(b"three", 0)


def test_a_full_disk_accepts_writes_that_fit_and_removing_files_makes_room() -> None:
    disk = SimulatedDisk(1, capacity=1000)
    file = written(disk, bytes(600))
    other = disk.files.open(PATH, create=True)
    with pytest.raises(OSError, match="No space left"):
        other.write(bytes(600), 0)
    # Overwriting in place needs no extra space.
    file.write(b"x" * 600, 0)
    with pytest.raises(OSError, match="No space left"):
        other.allocate(401)
    other.allocate(400)
    disk.files.remove(FILE)
    other.write(bytes(900), 0)
    assert disk.used == 900


def test_the_same_seed_leaves_the_same_contents() -> None:
    def left(seed: int) -> bytes | None:
        disk = durable_file(seed, bytes(4096))
        file = disk.files.open(FILE)
        for number in range(8):
            file.write(bytes([number + 1]) * 512, 512 * number)
        disk.power_loss()
        return read(disk)

    assert [left(seed) for seed in SEEDS] == [left(seed) for seed in SEEDS]
    assert len({left(seed) for seed in SEEDS}) > len(SEEDS) / 2


def database(seed: int = 1) -> tuple[SimulatedDisk, OwnedDatabase]:
    disk = SimulatedDisk(seed)
    create_database(PATH, "CREATE TABLE items (name TEXT PRIMARY KEY);", "shop", disk.files)
    return disk, OwnedDatabase(PATH, "shop", "run", files=disk.files)


def put(database: OwnedDatabase, name: str) -> None:
    database.begin()
    database.connection.execute("INSERT INTO items VALUES (?)", (name,))
    database.commit()


def items(disk: SimulatedDisk) -> list[str]:
    reader = open_reader(PATH, disk.files)
    found = [row[0] for row in reader.execute("SELECT name FROM items ORDER BY name")]
    reader.close()
    return found


def test_a_concurrent_reader_sees_committed_data() -> None:
    disk, owned = database()
    put(owned, "pen")
    owned.begin()
    owned.connection.execute("INSERT INTO items VALUES ('ink')")
    assert items(disk) == ["pen"]
    owned.rollback()
    owned.close()
    assert items(disk) == ["pen"]


def test_after_a_loss_of_power_every_call_of_the_owner_raises_crashed() -> None:
    disk, owned = database()
    disk.power_loss()
    for call in (owned.begin, owned.rollback, lambda: owned.meta("uuid")):
        with pytest.raises(Crashed):
            call()
    # Closing the connection writes nothing.
    owned.connection.close()
    OwnedDatabase(PATH, "shop", "run", files=disk.files).close()


def test_a_crash_interrupts_the_running_call() -> None:
    disk, owned = database()
    seen: list[tuple[str, str]] = []

    def crash_at_sync(path: str, operation: str) -> None:
        seen.append((path, operation))
        if operation == "sync":
            disk.process_kill(PATH)

    owned.begin()
    owned.connection.execute("INSERT INTO items VALUES ('pen')")
    disk.on_point = crash_at_sync
    with pytest.raises(Crashed):
        owned.commit()
    assert seen[-1] == (f"{PATH}-wal", "sync")
    assert {operation for _, operation in seen[:-1]} == {"write"}
    disk.on_point = None
    OwnedDatabase(PATH, "shop", "run", files=disk.files).close()
    # The data was written, and the page cache survives the crash.
    assert items(disk) == ["pen"]


def test_a_successor_kills_an_owner_that_is_still_alive() -> None:
    disk, first = database()
    second = OwnedDatabase(PATH, "shop", "run", files=disk.files)
    with pytest.raises(Crashed):
        first.begin()
    put(second, "pen")
    second.close()


def test_sqlite_gets_the_errors_of_the_disk() -> None:
    disk, owned = database()
    for operation, error, expected in (
        ("write", errno.ENOSPC, sqlite3.SQLITE_FULL),
        ("write", errno.EIO, sqlite3.SQLITE_IOERR_WRITE),
        ("sync", errno.EIO, sqlite3.SQLITE_IOERR_FSYNC),
    ):
        owned.begin()
        owned.connection.execute("INSERT INTO items VALUES (?)", (f"{operation} {error}",))
        disk.fail(operation, error, path="-wal", applied=False)  # type: ignore[arg-type]
        with pytest.raises(sqlite3.OperationalError) as caught:
            owned.connection.execute("COMMIT")
        assert caught.value.sqlite_errorcode == expected
        owned.rollback()
    with pytest.raises(sqlite3.IntegrityError):
        owned.connection.executescript(
            "BEGIN; INSERT INTO items VALUES ('a'); INSERT INTO items VALUES ('a');"
        )
    owned.rollback()
    owned.close()


def test_a_forked_disk_is_independent() -> None:
    disk, owned = database()
    put(owned, "pen")
    fork = disk.fork(2)
    other = OwnedDatabase(PATH, "shop", "run", files=fork.files)
    put(other, "ink")
    put(owned, "cap")
    assert items(disk) == ["cap", "pen"]
    assert items(fork) == ["ink", "pen"]
    other.close()
    owned.close()
