"""No writer scans a table that grows with the history, unless a handler asks for all keys."""

from __future__ import annotations

import re
import sqlite3
from typing import TYPE_CHECKING, Literal, override

import pytest

from raytx.actors.runtime.steps.ledger import Retention, Row, RowState
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.disk import RealFiles
from raytx.storage.sqlite.readers import SqliteLogSnapshot, SqliteServiceSnapshot
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.storage.sqlite.tables import SqliteLogTables, SqliteServiceTables
from raytx.wire.ids import make_id
from raytx.wire.messages import ActKind
from raytx.wire.records import Act, Ended, Parked, Resolved
from unit.orchestrator.transaction_log.log_bench import COMMIT, NOW, Log, begun, decided

if TYPE_CHECKING:
    from pathlib import Path

# Tables with one row per partition, shard, service, pause, or step that waits for an operator.
SMALL = {"meta", "partitions", "shards", "stores", "pauses", "resolutions", "epochs", "json_each"}
SMALL |= {"locks", "sqlite_master"}
# This one grows only with losses, and is read once per start.
SMALL |= {"raytx_lost_orders"}
OF_WHAT_IS_OPEN = {"transactions_open", "transactions_parked", "ledger_prepared", "ledger_asked"}
OF_WHAT_IS_OPEN |= {"sleepers_version"}
# Statements without a query plan.
CHECKS = re.compile(r"PRAGMA|BEGIN|COMMIT|ROLLBACK|EXPLAIN|--")


class Watched(RealFiles):
    """Records every statement that is run."""

    def __init__(self) -> None:
        self.statements: set[str] = set()

    @override
    def connect(self, path: Path, mode: Literal["rw", "ro"]) -> sqlite3.Connection:
        connection = super().connect(path, mode)
        connection.set_trace_callback(self.statements.add)
        return connection

    def scans(self, path: Path) -> list[str]:
        """The steps of query plans that read a whole table or index, with their statements."""
        connection = sqlite3.connect(path)
        found = []
        for statement in sorted(self.statements):
            if not CHECKS.match(statement):
                for *_, step in connection.execute(f"EXPLAIN QUERY PLAN {statement}"):
                    if _goes_through(step):
                        found.append(f"{step}: {statement}")
        connection.close()
        return found


def _goes_through(step: str) -> bool:
    match = re.match(r"SCAN (\w+)(?:.* INDEX (\w+))?", step)
    return match is not None and match[1] not in SMALL and match[2] not in OF_WHAT_IS_OPEN


def test_a_query_plan_with_a_table_scan_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "log.sqlite"
    create_log(path)
    watched = Watched()
    connection = watched.connect(path, "rw")
    connection.execute(
        "SELECT txn FROM transactions WHERE txn > 'a' ORDER BY txn LIMIT 1"
    ).fetchall()
    assert watched.scans(path) == []
    connection.execute("SELECT txn FROM transactions WHERE ended_ms = 0 ORDER BY txn").fetchall()
    connection.close()
    (scan,) = watched.scans(path)
    assert scan.startswith("SCAN transactions")


@pytest.fixture
def watched() -> Watched:
    return Watched()


def test_the_log_scans_no_large_table(tmp_path: Path, watched: Watched) -> None:
    path = tmp_path / "log.sqlite"
    create_log(path)
    log = Log(path)
    log.store.close()
    log.store = LogStore(
        SqliteLogTables(path, "run", files=watched), "run", 10_000, clock=log.clock
    )
    log.take()
    ended = log.begin("ended")
    held = log.begin("held")
    parked = log.begin("parked")
    log.append(
        decided(ended, COMMIT),
        Ended(ended, NOW),
        decided(parked, COMMIT),
        Parked(parked, "mail", "E_X", message="", at_ms=NOW),
    )
    log.append(
        Resolved(parked, "mail", COMMIT, "ann", "sent by hand", NOW), begun(log.id(), "ended")
    )
    log.append(Ended(parked, NOW))
    log.store.register_store("payment", "uuid", 1)
    log.store.pause(
        Act(transaction="", kind=ActKind.PAUSE, who="ann", reason="", at_ms=NOW, flow="order"), NOW
    )
    log.store.close()
    log.store = LogStore(
        SqliteLogTables(path, "run", files=watched), "run", 10_000, clock=log.clock
    )
    reader = LogReader(SqliteLogSnapshot(path, files=watched))
    assert reader.open_count() == 1
    assert reader.backlog(NOW).open == 1
    reader.close()
    # The second transaction waits for its ledger.
    assert [one.begun.transaction for one in log.take("second").open] == [held, parked]
    for later in range(1, 4):
        log.append(incarnation="second", now_ms=NOW + later * 60_000)
        log.store.purge(NOW + later * 60_000, 10)
    log.append(decided(held, COMMIT), Ended(held, NOW), incarnation="second", now_ms=NOW + 300_000)
    # This raises the watermark.
    log.store.purge(NOW + 400_000, 10)
    # This purges all transactions except the one that waits for its ledger.
    assert log.store.purge(NOW + 401_000, 10) == 2
    log.store.close()
    assert watched.scans(path) == []


def test_a_service_scans_no_large_table(tmp_path: Path, watched: Watched) -> None:
    path = tmp_path / "payment.sqlite"
    create_store(path, "payment")
    store = Store(SqliteServiceTables(path, "payment", "run", files=watched))
    row = Row(
        make_id(NOW, 7, 1, 1),
        "pay",
        "authorize",
        RowState.PREPARED,
        b"f",
        b"r",
        result=b"",
        code="",
        message="",
        attempts=1,
        prepared_ms=NOW,
        finished_ms=0,
    )
    key = (row.transaction, row.step)
    store.begin()
    store.write({key: row}, {}, {"account/ann": b"\x01", "account/bob": b"\x01"}, {7: 1})
    store.commit({key: row}, {"account/ann": b"\x01", "account/bob": b"\x01"})
    store.close()
    store = Store(SqliteServiceTables(path, "payment", "run", files=watched))
    assert store.open_keys() == [key]
    assert store.value("account/ann") == b"\x01"
    store.begin()
    assert store.load([key]) == {key: row}
    assert store.retain(Retention(NOW + 60_000))
    done = Row(*key, "authorize", RowState.COMMITTED, b"f", b"r", b"", "", "", 1, NOW, NOW)
    store.write({key: done}, {key: row}, {"account/bob": None}, {})
    store.commit({key: done}, {"account/bob": None})
    store.begin()
    assert store.retain(Retention(NOW + 120_000))
    store.commit({}, {})
    assert store.load([key]) == {}
    reader = StoreReader(SqliteServiceSnapshot(path, files=watched))
    assert list(reader.held()) == []
    reader.close()
    store.close()
    assert watched.scans(path) == []
