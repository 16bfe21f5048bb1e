"""A database that cannot be opened is not changed, and the error says why and what to do."""

from __future__ import annotations

import errno
import os
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, override

import pytest

from polling import WAIT_S
from raytx.errors import DefiniteError
from raytx.storage.owner_lock import OwnerLock
from raytx.storage.sqlite.database import (
    OwnedDatabase,
    create_database,
    open_reader,
    refuse_damaged,
)
from raytx.storage.sqlite.disk import RealFiles
from system.storage.sqlite.small_disk import fill, mount

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raytx.storage.sqlite.disk import Lock

SCHEMA = "CREATE TABLE items (name TEXT PRIMARY KEY);"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    found = tmp_path / "data" / "shop.sqlite"
    create_database(found, SCHEMA, "shop")
    OwnedDatabase(found, "shop", "run").close()
    return found


def contents(path: Path) -> dict[str, bytes]:
    return {
        entry.name: entry.read_bytes()
        for entry in path.parent.iterdir()
        if not entry.name.endswith(".lock")
    }


def refusal(path: Path, **more: Any) -> str:
    with pytest.raises(DefiniteError) as caught:
        OwnedDatabase(path, "shop", "run", **more)
    assert caught.value.code == "E_STORE_REFUSED"
    assert "nothing is lost" in caught.value.message
    return caught.value.message


class FailingLock(RealFiles):
    """A disk on which the lock cannot be taken."""

    def __init__(self, error: int) -> None:
        self._error = error

    @override
    def lock(self, path: Path) -> Lock:
        raise OSError(self._error, os.strerror(self._error), str(path))


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (errno.EACCES, "the owner of the directory"),
        (errno.EROFS, "make the file system writable"),
        (errno.EMFILE, "raise the process's limit of open files"),
        (errno.ENFILE, "raise the system's limit"),
    ],
)
def test_the_error_has_the_reason_and_the_remedy(
    path: Path, error: int, remedy: str, occurred
) -> None:
    before = contents(path)
    reported = refusal(path, files=FailingLock(error))
    assert os.strerror(error) in reported
    assert remedy in reported
    assert contents(path) == before
    occurred("file_access_error")


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EIO])
def test_a_transient_error_does_not_refuse_the_database(path: Path, error: int) -> None:
    with pytest.raises(OSError, match=os.strerror(error)):
        OwnedDatabase(path, "shop", "run", files=FailingLock(error))


def test_opening_fails_cleanly_when_file_descriptors_run_out(path: Path, occurred) -> None:
    before = contents(path)
    # Use a separate process, because Ray's threads in this one would take the free descriptors.
    program = Path(__file__).with_name("few_descriptors.py")
    needed = subprocess.check_output([sys.executable, program, path], timeout=WAIT_S)
    assert 2 < int(needed) < 8
    assert contents(path).keys() == before.keys()
    OwnedDatabase(path, "shop", "run").close()
    occurred("file_access_error")


def test_a_directory_that_cannot_be_written_is_reported(path: Path) -> None:
    if os.geteuid() == 0:
        pytest.skip("root may write everywhere")
    path.parent.chmod(0o500)
    try:
        assert "Permission denied" in refusal(path)
    finally:
        path.parent.chmod(0o700)


@pytest.fixture
def mounted(tmp_path: Path) -> Iterator[Path]:
    with mount(tmp_path / "mounted", 3) as where:
        yield where


def test_a_read_only_file_system_is_reported_and_can_be_read(mounted: Path) -> None:
    path = mounted / "shop.sqlite"
    create_database(path, SCHEMA, "shop")
    OwnedDatabase(path, "shop", "run", reserved_bytes=1 << 20).close()
    subprocess.run(["mount", "-o", "remount,ro", str(mounted)], check=True)
    assert "make the file system writable" in refusal(path)
    with pytest.raises(DefiniteError, match="E_DATA_DIR"):
        create_database(mounted / "other.sqlite", SCHEMA, "shop")
    subprocess.run(["mount", "-o", "remount,rw", str(mounted)], check=True)
    OwnedDatabase(path, "shop", "run", reserved_bytes=1 << 20).close()


def test_a_dead_owners_lock_is_taken_on_a_full_disk(mounted: Path) -> None:
    """The new holder's record overwrites the previous one, which needs no extra space."""
    path = mounted / "lock"
    lock = OwnerLock(path)
    # The kernel releases the lock in the same way when the process dies.
    os.close(lock._fd)
    fill(mounted)
    OwnerLock(path).release()


def test_a_reader_reports_a_missing_database(path: Path) -> None:
    path.with_name("shop.sqlite").write_bytes(b"")
    with pytest.raises((DefiniteError, sqlite3.Error), match="cannot be read"):
        open_reader(path)


class Lacking(RealFiles):
    """A disk on which opening a database, or reading its size, fails at first."""

    def __init__(self, where: str, code: int) -> None:
        self.error = sqlite3.OperationalError("disk I/O error")
        self.error.sqlite_errorcode = code
        self.where = where

    @override
    def connect(self, path: Path, mode: str) -> sqlite3.Connection:
        connection = super().connect(path, mode)
        return Stumbling(connection, self.error) if self.where == "pragma" else connection

    @override
    def size(self, path: Path) -> int:
        if self.where == "size" and path.suffix == ".sqlite":
            raise self.error
        return super().size(path)


class Stumbling:
    """A connection whose first statement fails."""

    def __init__(self, connection: sqlite3.Connection, error: sqlite3.Error) -> None:
        self._connection = connection
        self._error = error

    def execute(self, _sql: str) -> None:
        raise self._error

    def close(self) -> None:
        self._connection.close()


@pytest.mark.parametrize("where", ["pragma", "size"])
@pytest.mark.parametrize(
    "code", [sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE]
)
def test_a_transient_error_while_opening_does_not_refuse_the_database(
    path: Path, where: str, code: int
) -> None:
    with pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
        OwnedDatabase(path, "shop", "run", files=Lacking(where, code))
    OwnedDatabase(path, "shop", "run").close()


def test_a_transient_error_while_reading_does_not_refuse_the_database(path: Path) -> None:
    with pytest.raises(sqlite3.OperationalError), refuse_damaged(path):
        raise Lacking("", sqlite3.SQLITE_FULL).error


def test_a_value_of_the_wrong_type_for_its_column_is_damage(path: Path) -> None:
    with pytest.raises(DefiniteError, match="it is damaged: TypeError"), refuse_damaged(path):
        sorted(["text", b"bytes"])


def test_a_commit_without_room_for_the_index_releases_the_reserved_space(path: Path) -> None:
    class NoIndex:
        def write(self, _sequence: int) -> None:
            raise Lacking("", sqlite3.SQLITE_IOERR_SHMSIZE).error

    database = OwnedDatabase(path, "shop", "run", reserved_bytes=1 << 20)
    reserved = path.with_name("shop.sqlite.ballast")
    assert reserved.exists()
    mark = database._mark
    database._mark = NoIndex()
    database.begin()
    with pytest.raises(sqlite3.OperationalError):
        database.commit()
    assert not reserved.exists()
    assert not path.with_name("shop.sqlite.failed").exists()
    database._mark = mark
    database.close()
