"""`verify` finds every way in which the indexes of flows can disagree with their records."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from conformance.flow_log import FlowLog, event
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.storage.sqlite.schema import create_log
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.wire.records import Woken
from unit.orchestrator.transaction_log.log_bench import NOW

_WOKEN = "(SELECT txn FROM flow_records WHERE kind = 1)"
_NO_WAIT = "its wait is missing from the index of sleepers"


@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        ("DELETE FROM sleepers", _NO_WAIT),
        ("UPDATE sleepers SET wake_ms = wake_ms + 1", _NO_WAIT),
        ("UPDATE sleepers SET stage = 0", _NO_WAIT),
        ("UPDATE meta SET value = x'90' WHERE name = 'sleepers'", "stored counts of sleepers"),
        ("UPDATE transactions SET ended_sequence = 0", _NO_WAIT),
        ("UPDATE transactions SET ended_sequence = -1", "the index has 2 sleepers"),
        (f"INSERT INTO sleepers VALUES ({_WOKEN}, 7, 'order', 1, 1, 3, 1)", "has 2 sleepers"),
        ("DELETE FROM flow_records WHERE kind = 2", "missing from the index of flow records"),
        ("DELETE FROM flow_records WHERE sequence = 2", "has number 1, but follows 0 stages"),
        ("INSERT INTO flow_records VALUES ('other', 99, 0)", "the index has 7 Staged records"),
    ],
)
def test_a_damaged_index_is_reported(tmp_path, damage, problem) -> None:
    path = tmp_path / "log.sqlite"
    create_log(path)
    log = FlowLog(lambda run: SqliteLogTables(path, run))
    woken, _ = log.sleepers(2)
    log.append(event(woken), Woken(woken, 1, NOW))
    log.store.close()
    with closing(LogReader(SqliteLogSnapshot(path))) as reader:
        assert reader.verify() == []
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute(damage)
        reader.renew()
        assert problem in "\n".join(reader.verify())
