"""Rare errors of the disk, and damage that a full verification finds or rightly ignores."""

from __future__ import annotations

import errno
import os
import sqlite3
from pathlib import Path
from typing import Any, Literal, override

import msgspec
import pytest

from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.log_rows import Envelope, crc_of, decode_record, encode_record, load_parked
from raytx.storage.owner_lock import LockedError
from raytx.storage.sqlite.database import OwnedDatabase, create_database, open_reader
from raytx.storage.sqlite.disk import DataFile, RealFiles
from raytx.storage.sqlite.disk_failure import ReservedSpace
from raytx.storage.sqlite.high_water_mark import create_mark, mark_path, read_mark
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.storage.sqlite.schema import create_log
from raytx.storage.sqlite.tables import SqliteLogTables, SqliteSql
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Begun, Decided, Decision, Ended, Parked

SCHEMA = "CREATE TABLE items (name TEXT PRIMARY KEY);"
NOW = 1_700_000_000_000
FIRST = make_id(NOW, 7, 1, 1)
SECOND = make_id(NOW + 5, 7, 1, 2)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    found = tmp_path / "data" / "shop.sqlite"
    create_database(found, SCHEMA, "shop")
    OwnedDatabase(found, "shop", "run").close()
    return found


class Odd(RealFiles):
    """A disk on which some calls raise an error or return something unusual."""

    def __init__(self, **answers: Any) -> None:
        self._answers = answers
        self.modes: list[str] = []

    def _answer(self, what: str, path: Path) -> Any:
        found = self._answers.get(what)
        found = found(path) if callable(found) else found
        if isinstance(found, Exception):
            raise found
        return found

    @override
    def connect(self, path: Path, mode: Literal["rw", "ro"]) -> sqlite3.Connection:
        self.modes.append(mode)
        self._answer(f"connect_{mode}", path)
        return super().connect(path, mode)

    @override
    def open(self, path: Path, *, create: bool = False) -> DataFile:
        self._answer("open", path)
        return super().open(path, create=create)

    @override
    def lock(self, path: Path) -> Any:
        self._answer("lock", path)
        return super().lock(path)

    @override
    def size(self, path: Path) -> int:
        return self._answer("size", path) or super().size(path)

    @override
    def identity(self, path: Path) -> int:
        self._answer("identity", path)
        return super().identity(path)


def os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def refusal(path: Path, files: Odd, **more: Any) -> str:
    with pytest.raises(DefiniteError) as caught:
        OwnedDatabase(path, "shop", "run", files=files, **more)
    assert caught.value.code == "E_STORE_REFUSED"
    # The lock is free, and nothing has changed.
    OwnedDatabase(path, "shop", "run").close()
    return caught.value.message


def test_the_error_names_a_lock_holder_that_cannot_be_killed(path: Path) -> None:
    assert "another process owns it: pid 7" in refusal(path, Odd(lock=LockedError("pid 7")))


def test_a_mark_that_cannot_be_opened_is_not_reported_as_lost(path: Path) -> None:
    def closed(asked: Path) -> Exception | None:
        return os_error(errno.EACCES) if asked == mark_path(path) else None

    reported = refusal(path, Odd(open=closed))
    assert str(mark_path(path)) in reported
    assert "nothing is lost" in reported


def test_a_failed_connection_is_not_reported_as_damage(path: Path) -> None:
    reported = refusal(
        path, Odd(connect_rw=sqlite3.OperationalError("unable to open database file"))
    )
    assert "unable to open" in reported
    assert "nothing is lost" in reported


def test_sqlites_integrity_check_is_skipped_for_a_large_file(path: Path) -> None:
    content = bytearray(path.read_bytes())
    # Overwrite the header of the last page, which belongs to `items`.
    content[-4_096:-4_032] = b"\xff" * 64
    path.write_bytes(bytes(content))
    OwnedDatabase(path, "shop", "run", files=Odd(size=1 << 40)).close()
    with pytest.raises(DefiniteError, match="E_STORE_REFUSED"):
        OwnedDatabase(path, "shop", "run")


def test_a_reader_opens_the_database_for_writing_when_necessary(path: Path) -> None:
    files = Odd(connect_ro=sqlite3.OperationalError("unable to open database file"))
    open_reader(path, files).close()
    assert files.modes == ["ro", "rw"]
    barred = Odd(
        connect_ro=sqlite3.OperationalError("first"), connect_rw=sqlite3.OperationalError("second")
    )
    with pytest.raises(DefiniteError, match=r"E_STORE_REFUSED.*cannot be read: second"):
        open_reader(path, barred)


def test_a_reader_without_permission_reports_it(path: Path) -> None:
    with pytest.raises(DefiniteError, match=r"E_STORE_REFUSED.*cannot be opened.*nothing is lost"):
        open_reader(path, Odd(identity=os_error(errno.EACCES)))


def test_an_error_other_than_a_full_disk_prevents_reserving_space(tmp_path: Path) -> None:
    closed: list[int] = []

    class File:
        def __init__(self, number: int) -> None:
            self.number = number

        def allocate(self, size: int) -> None:
            assert size == 10
            raise os_error(self.number)

        def close(self) -> None:
            closed.append(self.number)

    class Disk(RealFiles):
        number = errno.EIO

        @override
        def open(self, path: Path, *, create: bool = False) -> Any:
            assert create
            return File(self.number)

    disk = Disk()
    with pytest.raises(OSError, match="Input/output error"):
        ReservedSpace(disk, tmp_path / "shop.sqlite", 10)
    disk.number = errno.EDQUOT
    assert not ReservedSpace(disk, tmp_path / "shop.sqlite", 10).held
    assert closed == [errno.EIO, errno.EDQUOT]
    assert ReservedSpace(disk, tmp_path / "shop.sqlite", 0).held


def test_a_truncated_mark_file_keeps_its_complete_slots(tmp_path: Path) -> None:
    path = tmp_path / "shop.sqlite.mark"
    create_mark(path, "0" * 32)
    whole = path.read_bytes()
    path.write_bytes(whole[:5_000])
    assert read_mark(path) == ("0" * 32, 0)
    path.write_bytes(whole[:4_100])
    assert read_mark(path) == ("0" * 32, 0)
    path.write_bytes(whole[:40])
    with pytest.raises(ValueError, match="neither slot"):
        read_mark(path)


def test_a_record_of_a_newer_schema_is_refused() -> None:
    record = Ended(FIRST, NOW)
    assert decode_record(encode_record(1, NOW, record)[2]).record == record
    with pytest.raises(ValueError, match="newer than this program's 1: upgrade"):
        decode_record(msgspec.msgpack.encode(Envelope(2, NOW, record)))
    with pytest.raises(ValueError, match="it is a str, not bytes"):
        decode_record("a text that was a blob")


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """A committed and a parked transaction; the second was parked twice and released once."""
    path = tmp_path / "log.sqlite"
    create_log(path)
    store = LogStore(SqliteLogTables(path, "run"), "run", 7 * 24 * 3_600_000)
    store.take(
        TakeRequest(
            schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
        ),
        NOW,
    )
    records = [
        *(
            Begun(
                txn,
                f"key-{txn[-1]}",
                b"a" * 16,
                "order",
                version=1,
                input=b"",
                began_ms=NOW,
                deadline_ms=NOW + 1,
                duration_ms=1,
            )
            for txn in (FIRST, SECOND)
        ),
        Decided(FIRST, Decision.COMMIT, NOW),
        Ended(FIRST, NOW),
        Decided(SECOND, Decision.ABORT, NOW, "E_TIMEOUT"),
        Parked(SECOND, "a", "E_X", message="", at_ms=NOW),
        Parked(SECOND, "b", "E_Y", message="", at_ms=NOW),
        Parked(SECOND, "a", code="", message="", at_ms=NOW),
    ]
    store.append(
        [
            AppendRequest(
                schema=1,
                shard=0,
                incarnation="first",
                sequence=1,
                records=[EpochRecord(1, record) for record in records],
            )
        ],
        NOW,
    )
    store.close()
    return path


def changed(path: Path, *statements: str) -> list[str]:
    connection = sqlite3.connect(path, isolation_level=None)
    for statement in statements:
        connection.execute(statement)
    connection.close()
    reader = LogReader(SqliteLogSnapshot(path))
    found = reader.verify()
    reader.close()
    return found


def moved(sequence: int, to: int, record: Any) -> str:
    """Copy a record to another sequence number, with a checksum that is valid there."""
    _, crc, data = encode_record(to, NOW, record)
    assert crc == crc_of(to, data)
    return f"INSERT OR REPLACE INTO records VALUES ({to}, {crc}, x'{data.hex()}')"


def test_a_released_step_is_not_parked(log: Path) -> None:
    connection = sqlite3.connect(log)
    assert {
        step: parked.code for step, parked in load_parked(SqliteSql(connection), SECOND).items()
    } == {"b": "E_Y"}
    connection.close()


def test_many_values_are_read_with_few_statements(log: Path) -> None:
    connection = sqlite3.connect(log)
    asked: list[str] = []
    connection.set_trace_callback(asked.append)
    values = [f"absent{n}" for n in range(600)] + [FIRST, SECOND]
    found = SqliteSql(connection).rows_in("SELECT txn FROM transactions WHERE txn IN", values)
    assert sorted(found) == [(FIRST,), (SECOND,)]
    assert len(asked) == 2 + 5 + 10
    connection.close()


def test_records_of_purged_transactions_may_remain_after_the_base_position(log: Path) -> None:
    """Compaction deletes a transaction first, and its records later."""
    forget = [
        f"DELETE FROM transactions WHERE txn = '{FIRST}'",
        "DELETE FROM keys WHERE begun_sequence = 1",
    ]
    assert any("which was never begun" in problem for problem in changed(log, *forget))
    assert changed(log, f"UPDATE meta SET value = {NOW + 1} WHERE name = 'watermark_ms'") == []
    below = changed(log, "UPDATE meta SET value = 5 WHERE name = 'base_sequence'")
    assert any("record 1 (Begun)" in problem and "never begun" in problem for problem in below)


@pytest.mark.parametrize(
    ("place", "record", "row", "problem"),
    [
        (
            0,
            Parked(SECOND, "a", "E_X", message="", at_ms=NOW),
            "UPDATE parkings SET sequence = 0 WHERE sequence = 6",
            "record 0 (Parked)",
        ),
        (
            0,
            Decided(SECOND, Decision.ABORT, NOW, "E_TIMEOUT"),
            f"UPDATE transactions SET decided_sequence = 0 WHERE txn = '{SECOND}'",
            "record 0 (Decided)",
        ),
        (
            0,
            Ended(FIRST, NOW),
            f"UPDATE transactions SET ended_sequence = 0 WHERE txn = '{FIRST}'",
            "record 0 (Ended)",
        ),
    ],
)
def test_a_record_that_precedes_its_begun_record_is_detected(
    log: Path, place: int, record: Any, row: str, problem: str
) -> None:
    found = changed(
        log, moved(-1, place, record), row, "UPDATE meta SET value = 0 WHERE name = 'base_sequence'"
    )
    wanted = "before a decision" if isinstance(record, Ended) else "before its Begun"
    assert any(problem in reported and wanted in reported for reported in found), found
