"""Commits without a sync, on SQLite and in memory: only a suffix is lost, and it never counted."""

from __future__ import annotations

import errno
from contextlib import closing

import pytest

from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.storage.sqlite.disk_failure import has_failed
from raytx.storage.sqlite.high_water_mark import mark_path, read_mark
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.storage.tables import ServiceChanges, StoreError, StoreFullError, SupersededError
from unit.storage.disk_bench import TEMPLATE, VAULT


def open_tables(disk):
    return SqliteServiceTables(VAULT, "vault", "run", files=disk.files, reserved_bytes=0)


def commit(tables, number, *, sync):
    tables.begin()
    tables.write(ServiceChanges(meta=[("number", number)]))
    tables.commit(sync=sync)


def with_unsynced(disk, count):
    """Open a store, and commit the numbers 0 (with a sync) to `count` (without)."""
    tables = open_tables(disk)
    # This commit is synced although it need not be; see `OwnedDatabase.commit`.
    commit(tables, 0, sync=False)
    assert tables.is_synced
    for number in range(1, count + 1):
        commit(tables, number, sync=False)
    return tables


def test_a_power_cut_loses_only_unsynced_commits_and_raises_no_alarm():
    kept = set()
    for seed in range(40):
        disk = TEMPLATE.fork(f"power/{seed}")
        with_unsynced(disk, 3)
        disk.power_loss()
        with closing(open_tables(disk)) as tables:
            kept.add(tables.meta("number"))
    assert kept == {0, 1, 2, 3}


@pytest.mark.parametrize(
    "make_durable", [SqliteServiceTables.sync, lambda tables: commit(tables, 3, sync=True)]
)
def test_a_sync_makes_all_earlier_commits_durable(make_durable):
    for seed in range(10):
        disk = TEMPLATE.fork(f"synced/{seed}")
        tables = with_unsynced(disk, 3)
        make_durable(tables)
        assert tables.is_synced
        disk.power_loss()
        with closing(open_tables(disk)) as tables:
            assert tables.meta("number") == 3


def test_the_mark_and_the_sequence_count_only_synced_commits():
    disk = TEMPLATE.fork("mark")
    with closing(with_unsynced(disk, 0)) as tables:
        before = tables.sequence
        commit(tables, 1, sync=False)
        commit(tables, 2, sync=False)
        assert not tables.is_synced
        assert tables.sequence == read_mark(mark_path(VAULT), disk.files)[1] == before
        tables.sync()
        assert tables.sequence == read_mark(mark_path(VAULT), disk.files)[1] == before + 2
        commit(tables, 3, sync=False)
    assert read_mark(mark_path(VAULT), disk.files)[1] == before + 3


def test_checkpoints_between_unsynced_commits_keep_the_database_whole():
    for seed in range(10):
        disk = TEMPLATE.fork(f"checkpoints/{seed}")
        disk.files.wal_pages = 4
        tables = with_unsynced(disk, 20 + seed)
        synced = tables.sequence
        disk.power_loss()
        with closing(open_tables(disk)) as tables:
            assert tables.sequence > synced
            assert tables.meta("number") >= 16 + seed


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_a_failed_sync_is_never_retried_on_the_same_file(error):
    disk = TEMPLATE.fork("failed")
    with closing(with_unsynced(disk, 2)) as tables:
        before = tables.sequence
        disk.fail("sync", error, path="-wal")
        with pytest.raises(StoreError) as raised:
            tables.sync()
        assert not isinstance(raised.value, StoreFullError)
        assert tables.sequence == before
    assert has_failed(disk.files, VAULT)


def test_an_owner_in_memory_notices_a_loss_that_it_has_outlived():
    journal = Journal("vault")
    tables = MemoryServiceTables(journal)
    commit(tables, 1, sync=False)
    tables.sync()
    assert journal.lose_unsynced(0) == 0
    commit(tables, 2, sync=False)
    assert journal.lose_unsynced(0) == 1
    for call in (tables.begin, tables.confirm, tables.sync):
        with pytest.raises(SupersededError, match="lost unsynced commits"):
            call()
    assert MemoryServiceTables(journal).meta("number") == 1


def test_a_superseded_owner_in_memory_cannot_sync():
    journal = Journal("vault")
    tables = MemoryServiceTables(journal)
    commit(tables, 1, sync=False)
    MemoryServiceTables(journal)
    with pytest.raises(SupersededError, match="successor"):
        tables.sync()
