"""Databases are created once, durably, have one owner, and are refused when damaged."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raytx.errors import DefiniteError
from raytx.storage.sqlite.database import OwnedDatabase, create_database, open_reader
from raytx.storage.sqlite.high_water_mark import HighWaterMark, create_mark, mark_path, read_mark
from unit.storage.sqlite.database_fixtures import (
    SCHEMA,
    items,
    path,  # noqa: F401 - a fixture
)


def put(database: OwnedDatabase, name: str) -> None:
    database.begin()
    database.connection.execute("INSERT INTO items VALUES (?)", (name,))
    database.commit()


def copy_of(path: Path, to: Path) -> None:
    for suffix in ("", "-wal", "-shm"):
        source = path.with_name(path.name + suffix)
        if source.exists():
            shutil.copy(source, to.with_name(to.name + suffix))


def refusal(path: Path, **expected: str) -> str:
    with pytest.raises(DefiniteError) as caught:
        OwnedDatabase(path, "shop", "run", **expected)
    assert caught.value.code == "E_STORE_REFUSED"
    assert str(path) in caught.value.message
    return caught.value.message


def test_creating_a_database_again_returns_the_existing_database(path: Path) -> None:
    database = OwnedDatabase(path, "shop", "run")
    put(database, "pen")
    database.close()
    assert create_database(path, SCHEMA, "shop") == database.uuid
    assert items(path) == ["pen"]


def test_files_and_directory_are_private(path: Path) -> None:
    database = OwnedDatabase(path, "shop", "run")
    put(database, "pen")
    assert {entry.stat().st_mode & 0o777 for entry in path.parent.iterdir()} == {0o600}
    assert path.parent.stat().st_mode & 0o777 == 0o700
    database.close()


def test_an_interrupted_creation_is_resumed(tmp_path: Path) -> None:
    path = tmp_path / "shop.sqlite"
    path.with_name("shop.sqlite.new").write_bytes(b"half a file")
    create_mark(mark_path(path), "0" * 32)
    uuid = create_database(path, SCHEMA, "shop")
    assert read_mark(mark_path(path)) == (uuid, 0)
    OwnedDatabase(path, "shop", "run").close()


def test_a_lost_database_is_never_created_again(path: Path, occurred) -> None:
    OwnedDatabase(path, "shop", "run").close()
    path.unlink()
    with pytest.raises(DefiniteError, match=r"E_STORE_REFUSED.*it had 1 commits"):
        create_database(path, SCHEMA, "shop")
    occurred("database_lost_or_older", "disk_lost")


def test_a_lost_database_is_never_recreated_even_if_its_write_ahead_log_remains(
    tmp_path: Path,
) -> None:
    (tmp_path / "shop.sqlite-wal").write_bytes(b"frames")
    with pytest.raises(DefiniteError, match=r"E_STORE_REFUSED.*shop\.sqlite-wal is still there"):
        create_database(tmp_path / "shop.sqlite", SCHEMA, "shop")


def test_a_database_of_another_kind_is_refused_on_creation_and_on_opening(path: Path) -> None:
    with pytest.raises(DefiniteError, match="a database of kind 'shop', not 'log'"):
        create_database(path, SCHEMA, "log")
    with pytest.raises(DefiniteError, match="a database of kind 'shop', not 'log'"):
        OwnedDatabase(path, "log", "run")


def test_a_directory_that_is_a_file_is_a_definite_error(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("a file")
    with pytest.raises(DefiniteError, match="E_DATA_DIR"):
        create_database(tmp_path / "data" / "shop.sqlite", SCHEMA, "shop")


def test_every_opening_raises_the_epoch_and_counts_as_a_restart_within_its_run(path: Path) -> None:
    seen = []
    for run in ("monday", "monday", "tuesday"):
        database = OwnedDatabase(path, "shop", run)
        seen.append((database.epoch, database.restarts))
        database.close()
    assert seen == [(1, 0), (2, 1), (3, 0)]


def test_the_sequence_counts_commits_and_the_high_water_mark_follows_it(path: Path) -> None:
    database = OwnedDatabase(path, "shop", "run")
    before = database.sequence
    put(database, "pen")
    put(database, "ink")
    assert database.sequence == before + 2
    assert read_mark(mark_path(path)) == (database.uuid, database.sequence)
    database.close()


def test_a_rollback_leaves_no_changes(path: Path) -> None:
    database = OwnedDatabase(path, "shop", "run")
    database.begin()
    database.connection.execute("INSERT INTO items VALUES ('pen')")
    database.rollback()
    database.rollback()
    database.close()
    assert items(path) == []


def test_a_successor_fences_the_first_owner(path: Path, occurred) -> None:
    """The lock is bypassed, as on a file system whose locks do not work."""
    first = OwnedDatabase(path, "shop", "run")
    path.with_name(path.name + ".lock").unlink()
    second = OwnedDatabase(path, "shop", "run")
    with pytest.raises(DefiniteError, match=r"E_STORE_REFUSED.*a successor"):
        first.begin()
    put(second, "pen")
    first.connection.close()
    second.close()
    assert items(path) == ["pen"]
    occurred("superseded_store")


def test_a_process_cannot_own_a_database_twice(path: Path) -> None:
    database = OwnedDatabase(path, "shop", "run")
    assert "already held by this process" in refusal(path)
    database.close()


def test_a_reader_sees_one_snapshot_and_writes_nothing(path: Path) -> None:
    database = OwnedDatabase(path, "shop", "run")
    reader = open_reader(path)
    put(database, "pen")
    assert reader.execute("SELECT COUNT(*) FROM items").fetchone() == (0,)
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        reader.execute("INSERT INTO items VALUES ('ink')")
    reader.close()
    assert items(path) == ["pen"]
    database.close()


def test_reading_a_missing_or_invalid_database_is_refused(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("not a database" * 100)
    for name in ("nothing", "text"):
        with pytest.raises(DefiniteError, match="E_STORE_REFUSED"):
            open_reader(tmp_path / name)
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["text"]


def test_an_older_copy_is_refused(path: Path, tmp_path: Path, occurred) -> None:
    database = OwnedDatabase(path, "shop", "run")
    put(database, "pen")
    copy_of(path, tmp_path / "old.sqlite")
    put(database, "ink")
    database.close()
    copy_of(tmp_path / "old.sqlite", path)
    assert "an older copy: it ends at commit 2, but its high-water mark is at commit 3" in refusal(
        path
    )
    occurred("database_lost_or_older")


def test_a_database_without_its_high_water_mark_is_refused(path: Path) -> None:
    mark_path(path).unlink()
    assert "mark shop.sqlite.mark is missing" in refusal(path)


def test_a_high_water_mark_without_a_valid_slot_is_refused(path: Path) -> None:
    mark_path(path).write_bytes(b"\0" * 8192)
    assert "neither slot" in refusal(path)


def test_a_substituted_database_is_refused(path: Path, tmp_path: Path) -> None:
    create_database(tmp_path / "other.sqlite", SCHEMA, "shop")
    shutil.copy(tmp_path / "other.sqlite", path)
    assert "from the one that its high-water mark belongs to" in refusal(path)


def test_a_database_is_refused_if_its_uuid_does_not_match_the_deployment(path: Path) -> None:
    assert "a different database" in refusal(path, expected_uuid="f" * 32)


def test_a_missing_database_is_refused_and_not_created(path: Path) -> None:
    path.unlink()
    assert "it is missing" in refusal(path)
    assert not path.exists()


def test_a_newer_schema_is_refused(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE meta SET value = 99 WHERE name = 'schema'")
    connection.close()
    assert "newer than this program; upgrade" in refusal(path)


@pytest.mark.parametrize("content", [b"", b"short", b"x" * 8192])
def test_a_file_that_is_not_a_database_is_refused(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    refusal(path)


def test_a_damaged_page_is_refused(path: Path) -> None:
    database = OwnedDatabase(path, "shop", "run")
    for number in range(50):
        put(database, f"{number:0200}")
    database.close()
    content = bytearray(path.read_bytes())
    content[3 * 4096 : 3 * 4096 + 64] = b"\xff" * 64
    path.write_bytes(content)
    assert "damaged" in refusal(path)


def test_a_torn_slot_sets_the_high_water_mark_back_by_one_step(tmp_path: Path) -> None:
    create_mark(tmp_path / "mark", "a" * 32)
    mark = HighWaterMark(tmp_path / "mark")
    mark.write(1)
    mark.write(2)
    mark.close()
    content = bytearray((tmp_path / "mark").read_bytes())
    newest = max(range(2), key=lambda slot: content[slot * 4096 + 40])
    content[newest * 4096 + 44] ^= 1
    (tmp_path / "mark").write_bytes(content)
    assert read_mark(tmp_path / "mark") == ("a" * 32, 1)


def test_the_lock_is_released_if_opening_the_database_is_refused(path: Path) -> None:
    refusal(path, expected_uuid="f" * 32)
    OwnedDatabase(path, "shop", "run").close()
