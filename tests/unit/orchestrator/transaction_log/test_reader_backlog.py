"""How many transactions are open in a log, and which of them are late."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING

from raytx.orchestrator.transaction_log import queries as backlog_module
from raytx.orchestrator.transaction_log.queries import (
    NO_BACKLOG,
    OVERDUE_MS,
    UNFINISHED_MS,
    Backlog,
)
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.storage.sqlite.schema import create_log
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Begun, Decided, Decision, Ended, Parked, Record

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

NOW = 1_700_000_000_000
DEADLINE_MS = NOW + 30_000
UNDECIDED, LATE, COMMITTED, ENDED, PARKED = (
    make_id(NOW + number, 7, 1, number) for number in range(5)
)
HISTORY: list[Record] = [
    *(
        Begun(
            txn,
            f"key-{txn}",
            fingerprint=b"",
            flow="order",
            version=1,
            input=b"",
            began_ms=NOW,
            deadline_ms=DEADLINE_MS,
            duration_ms=30_000,
        )
        for txn in (UNDECIDED, LATE, COMMITTED, ENDED, PARKED)
    ),
    Decided(LATE, Decision.ABORT, NOW + 40_000, "E_TIMEOUT"),
    *(Decided(txn, Decision.COMMIT, NOW + 100) for txn in (COMMITTED, ENDED, PARKED)),
    Ended(ENDED, NOW + 200),
    Parked(PARKED, "notify", "E_SERVICE_ERROR", "no", NOW + 300, "mail"),
    Parked(PARKED, "label", "JAMMED", "no", NOW + 300, "printer"),
]


def backlog_at(path: Path) -> Callable[[int], Backlog]:
    create_log(path)
    store = LogStore(SqliteLogTables(path, "run"), "run", 7 * 24 * 3_600_000)
    store.take(
        TakeRequest(
            schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
        ),
        NOW,
    )
    store.append(
        [
            AppendRequest(
                schema=1,
                shard=0,
                incarnation="first",
                sequence=1,
                records=[EpochRecord(1, record) for record in HISTORY],
            )
        ],
        NOW,
    )
    store.close()
    return partial(read_backlog, path)


def read_backlog(path: Path, now_ms: int) -> Backlog:
    with closing(LogReader(SqliteLogSnapshot(path))) as log:
        return log.backlog(now_ms)


def test_late_transactions_are_counted(tmp_path: Path) -> None:
    backlog = backlog_at(tmp_path / "log.sqlite")
    parked = {("mail", "E_SERVICE_ERROR"): 1, ("printer", "JAMMED"): 1}
    messages = dict.fromkeys(parked, "no")
    steps = {(step.service, step.code, "no"): step for step in HISTORY[-2:]}
    examples = {"parked_examples": steps, "oldest_undecided": UNDECIDED}
    assert backlog(NOW + 1_000) == Backlog(
        open=4,
        overdue=0,
        unfinished=0,
        oldest_unfinished_ms=0,
        parked=parked,
        parked_messages=messages,
        **examples,
    )
    assert backlog(DEADLINE_MS + OVERDUE_MS) == Backlog(
        open=4,
        overdue=0,
        unfinished=0,
        oldest_unfinished_ms=0,
        parked=parked,
        parked_messages=messages,
        **examples,
    )
    assert backlog(DEADLINE_MS + OVERDUE_MS + 1) == Backlog(
        open=4,
        overdue=1,
        unfinished=0,
        oldest_unfinished_ms=0,
        parked=parked,
        parked_messages=messages,
        **examples,
    )
    one = backlog(NOW + 100 + UNFINISHED_MS + 1)
    # The parked transaction is counted only as parked.
    assert one.unfinished == 1
    assert one.oldest_unfinished_ms == UNFINISHED_MS + 1
    assert backlog(NOW + 40_000 + UNFINISHED_MS + 1).unfinished == 2


def test_a_partial_count_of_parked_transactions_is_marked_as_partial(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(backlog_module, "PARKED_MAX", 1)
    path = tmp_path / "log.sqlite"
    found = backlog_at(path)(NOW + 1_000)
    assert not found.parked_more
    with closing(LogStore(SqliteLogTables(path, "run"), "run", 7 * 24 * 3_600_000)) as store:
        parked = Parked(COMMITTED, "notify", "NO", message="", at_ms=NOW, service="mail")
        store.append(
            [
                AppendRequest(
                    schema=1,
                    shard=0,
                    incarnation="first",
                    sequence=2,
                    records=[EpochRecord(1, parked)],
                )
            ],
            NOW,
        )
    found = read_backlog(path, NOW + 1_000)
    # Both steps belong to the newest transaction.
    assert (found.parked_more, sum(found.parked.values())) == (True, 2)


def test_an_undecided_parked_transaction_is_not_late(tmp_path: Path) -> None:
    path = tmp_path / "log.sqlite"
    backlog_at(path)
    with closing(LogStore(SqliteLogTables(path, "run"), "run", 7 * 24 * 3_600_000)) as store:
        parked = Parked(
            UNDECIDED, step="", code="E_UNKNOWN_SAGA", message="", at_ms=NOW, service=""
        )
        store.append(
            [
                AppendRequest(
                    schema=1,
                    shard=0,
                    incarnation="first",
                    sequence=2,
                    records=[EpochRecord(1, parked)],
                )
            ],
            NOW,
        )
    assert read_backlog(path, DEADLINE_MS + OVERDUE_MS + 1).overdue == 0


def test_an_empty_log_has_no_backlog(tmp_path: Path) -> None:
    path = tmp_path / "log.sqlite"
    create_log(path)
    LogStore(SqliteLogTables(path, "run"), "run", 7 * 24 * 3_600_000).close()
    assert read_backlog(path, NOW) == NO_BACKLOG
