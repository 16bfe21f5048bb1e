"""A long request is written once, is read with its row, and leaves the database with it."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from raytx.actors.runtime.steps import ledger
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.stored_state.store import row_of
from raytx.definitions.definition import encode_plain
from raytx.storage.contents import chunks_of
from raytx.storage.erasure import erase_ledger_rows
from raytx.storage.sqlite.readers import SqliteServiceSnapshot
from raytx.wire.messages import Kind
from unit.actors.runtime.store_bench import command, path, purging, put, store, txn

__all__ = ["path", "store"]
REQUEST = encode_plain({"lines": "secret " * 50_000})
PREPARE = replace(command(1), request=REQUEST)
ASKED = ledger.asked(PREPARE, 4)
PREPARED = ledger.prepared(PREPARE, encode_plain("ok"), 5, ASKED)
COMMITTED = ledger.finished(PREPARED, command(1, Kind.COMMIT), 6)


@pytest.fixture
def committed(store):
    for row in ASKED, PREPARED, COMMITTED:
        put(store, [row])
    return store


def long_requests(store):
    return store.tables.sql.value("SELECT count(*) FROM long_requests")


@pytest.mark.usefixtures("committed")
def test_a_long_request_is_written_once(path):
    written = path.with_name(f"{path.name}-wal").stat().st_size
    assert len(REQUEST) < written < 2 * len(REQUEST)


@pytest.mark.usefixtures("committed")
def test_a_copy_gets_the_whole_row(path):
    with closing(SqliteServiceSnapshot(path)) as snapshot:
        tables = {table.name: rows for table, rows in chunks_of("service", snapshot)}
    assert list(map(row_of, tables["ledger"])) == [COMMITTED]


def test_a_purge_deletes_the_request(committed):
    assert long_requests(committed) == 1
    assert purging(committed, Retention(10)) == set()
    assert long_requests(committed) == 0


def test_an_erasure_deletes_the_request(committed):
    assert erase_ledger_rows(committed.tables, [txn(1)]) == ""
    assert long_requests(committed) == 0
    (columns,) = committed.tables.ledger_rows([txn(1)])
    assert b"secret" not in row_of(columns).request


def test_a_missing_request_is_damage(committed):
    committed.tables.sql.rows("DELETE FROM long_requests")
    assert list(map(row_of, committed.tables.ledger_rows([txn(1)]))) == [None]
