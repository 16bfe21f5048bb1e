"""What the transaction log stores, refuses and returns."""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING

import pytest

from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.reader import LogReader, TransactionQuery
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.storage.sqlite.schema import create_log
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.storage.tables import StoreError
from raytx.wire.ids import is_id
from raytx.wire.log_messages import AppendResult, AppendStatus, TakeRequest
from raytx.wire.records import CancelledKey, Decided, Ended, Parked, TransactionState

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
from unit.orchestrator.transaction_log.log_bench import (
    ABORT,
    COMMIT,
    DAY,
    NOW,
    Log,
    begun,
    decided,
    only,
    sole,
    statuses,
    stored,
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    found = tmp_path / "log.sqlite"
    create_log(found)
    return found


@pytest.fixture
def log(path: Path) -> Iterator[Log]:
    log = Log(path)
    yield log
    log.store.close()


def test_a_whole_transaction_can_be_stored_in_one_group(log: Log) -> None:
    log.take()
    txn = log.id()
    results = log.append(begun(txn, "k"), decided(txn, COMMIT), Ended(txn, NOW))
    assert statuses(results) == ["STORED"] * 3
    assert results[1].decided == decided(txn, COMMIT)
    assert log.store.open_count == 0
    assert [stored.state for stored in log.take("second").open] == []


def test_nothing_is_stored_before_a_partition_is_taken(log: Log) -> None:
    assert statuses(log.append(begun(log.id(), "k"))) == ["FENCED"]
    assert log.store.last_record == 0


def test_a_stale_epoch_is_fenced(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    log.take("second")
    assert statuses(log.append(decided(txn, ABORT), epoch=1)) == ["FENCED"]
    # The old incarnation is rejected even if it sends its successor's epoch.
    assert statuses(log.append(decided(txn, ABORT), epoch=2)) == ["FENCED"]
    assert statuses(log.append(decided(txn, COMMIT), incarnation="second")) == ["STORED"]


def test_a_late_begun_record_from_an_earlier_epoch_is_fenced(log: Log) -> None:
    log.take()
    late = log.id()
    log.take("second")
    assert statuses(log.append(begun(late, "k"), incarnation="second")) == ["FENCED"]


def test_an_older_append_of_an_incarnation_is_dropped(log: Log) -> None:
    log.take()
    txn = log.id()
    older = log.request(begun(txn, "k"))
    newer = log.request()
    assert not sole(log.store.append([newer], NOW)).dropped
    reply = sole(log.store.append([older], NOW))
    assert (reply.dropped, reply.results) == (True, [])
    assert log.store.open_count == 0
    log.reopen()
    assert sole(log.store.append([older], NOW)).dropped


def test_a_repeated_append_is_answered_again_under_its_new_sequence_number(log: Log) -> None:
    log.take()
    txn = log.id()
    records = (begun(txn, "k"), decided(txn, COMMIT))
    first = sole(log.store.append([log.request(*records)], NOW))
    log.reopen()
    assert sole(log.store.append([log.request(*records)], NOW)) == first
    assert log.store.last_record == 2


def test_a_late_duplicate_of_the_newest_append_does_not_run_again(log: Log) -> None:
    """The duplicate may arrive after its key was purged, and would begin the transaction again."""
    log.take()
    request = log.request(begun(log.id(), "k"))
    assert not sole(log.store.append([request], NOW)).dropped
    assert sole(log.store.append([request], NOW)).dropped
    log.reopen()
    assert sole(log.store.append([request], NOW)).dropped


def test_a_key_is_bound_once(log: Log) -> None:
    log.take()
    first = log.begin("k")
    same = log.id()
    fitting = log.id()
    other = log.id()
    results = log.append(
        begun(same, "k"), begun(fitting, "k", b""), begun(other, "k", b"b" * 16), begun(first, "k")
    )
    assert statuses(results) == ["BOUND", "BOUND", "CONFLICT", "STORED"]
    assert [found.stored and found.stored.begun for found in results] == [begun(first, "k")] * 3 + [
        None
    ]
    assert log.store.last_record == 1


def test_the_same_key_twice_in_one_group_is_bound_once(log: Log) -> None:
    log.take()
    first = log.id()
    second = log.id()
    third = log.id()
    results = log.append(
        begun(first, "k"),
        decided(first, ABORT, "E_X"),
        begun(second, "k"),
        begun(third, "k", b"b" * 16),
    )
    assert statuses(results) == ["STORED", "STORED", "BOUND", "CONFLICT"]
    assert results[2].stored is not None
    assert results[2].stored.state is TransactionState.ABORTING


def test_the_same_key_from_two_requests_of_one_group_is_bound_once(log: Log) -> None:
    log.take()
    first = log.id()
    second = log.id()
    replies = log.store.append(
        [log.request(begun(first, "k")), log.request(begun(second, "k"))], NOW
    )
    assert [statuses(reply.results) for reply in replies] == [["STORED"], ["BOUND"]]


def test_keys_that_look_alike_are_different_keys(log: Log) -> None:
    log.take()
    for key in ("k", "K", "k ", "k\0", "k\0x", "ключ", "1", "01"):
        log.begin(key)
    assert log.store.open_count == 8


def test_the_first_decision_wins(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    assert only(log.append(decided(txn, COMMIT))).decided == decided(txn, COMMIT)
    rival = only(log.append(decided(txn, ABORT, "E_TIMEOUT")))
    assert rival == AppendResult(AppendStatus.STORED, decided(txn, COMMIT))
    log.append(Ended(txn, NOW))
    assert only(log.append(decided(txn, ABORT, "E_TIMEOUT"))).decided == decided(txn, COMMIT)
    log.reopen()
    assert only(log.append(decided(txn, ABORT, "E_TIMEOUT"))).decided == decided(txn, COMMIT)
    assert log.store.last_record == 3


def test_the_first_of_two_decisions_in_one_group_wins(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    results = log.append(decided(txn, ABORT, "E_TIMEOUT"), decided(txn, COMMIT))
    assert [result.decided for result in results] == [decided(txn, ABORT, "E_TIMEOUT")] * 2


def test_records_of_a_transaction_that_never_began_are_unknown(log: Log) -> None:
    log.take()
    txn = log.id()
    assert (
        statuses(
            log.append(
                decided(txn, COMMIT),
                Ended(txn, NOW),
                Parked(txn, "pay", "E_X", message="", at_ms=NOW),
            )
        )
        == ["UNKNOWN"] * 3
    )
    assert log.store.last_record == 0


def test_an_ended_record_needs_a_decision_and_may_be_repeated(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    assert statuses(log.append(Ended(txn, NOW))) == ["UNKNOWN"]
    assert (
        statuses(log.append(decided(txn, ABORT, "E_X"), Ended(txn, NOW), Ended(txn, NOW + 1)))
        == ["STORED"] * 3
    )
    assert statuses(log.append(Ended(txn, NOW + 2))) == ["STORED"]
    assert log.store.last_record == 3


def test_an_ended_transaction_is_no_longer_parked(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    log.append(Parked(txn, "pay", "E_X", "no", NOW), decided(txn, COMMIT), Ended(txn, NOW))
    reader = LogReader(SqliteLogSnapshot(log.path))
    assert reader.find(TransactionQuery(parked=True)) == []
    (found,) = reader.find(TransactionQuery(state="committed"))
    assert (found.transaction, found.parked) == (txn, False)
    reader.close()


def test_a_late_cancel_of_an_earlier_epoch_is_fenced(log: Log) -> None:
    log.take()
    late = CancelledKey(log.id(), "k", NOW)
    log.take("second")
    assert statuses(log.append(late, incarnation="second")) == ["FENCED"]
    assert log.store.last_record == 0


def test_an_error_other_than_a_full_disk_is_not_retried(log: Log) -> None:
    log.take()
    connection = log.store.tables.database.connection
    connection.execute("PRAGMA query_only = 1")
    with pytest.raises(StoreError, match="readonly"):
        log.store.register_store("payment", "u1", 1)
    connection.execute("PRAGMA query_only = 0")
    assert log.store.register_store("payment", "u1", 1) == ""


def test_steps_are_parked_and_unparked_without_duplicate_records(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    first = Parked(txn, "pay", "E_X", "no", NOW)
    again = Parked(txn, "pay", "E_X", "still no", NOW + 5)
    assert (
        statuses(log.append(first, again, Parked(txn, "ship", code="", message="", at_ms=NOW)))
        == ["STORED"] * 3
    )
    assert log.store.last_record == 2
    log.reopen()
    assert log.take("second").open[0].parked == [first]
    assert statuses(
        log.append(Parked(txn, "pay", code="", message="", at_ms=NOW), incarnation="second")
    ) == ["STORED"]
    log.reopen()
    assert log.take("third").open[0].parked == []


@pytest.mark.parametrize(
    ("code", "service"), [("E_SERVICE_ERROR", "cards"), ("E_SERVICE_UNAVAILABLE", "stock")]
)
def test_a_flow_that_is_parked_at_a_later_step_shows_the_new_reason(log, code, service) -> None:
    log.take()
    txn = log.begin("k")
    outage = Parked(
        txn,
        step="",
        code=code,
        message="step 'pay' failed at cards: down",
        at_ms=NOW,
        service="cards",
    )
    later = [
        Parked(
            txn,
            step="",
            code=code,
            message=f"step 'tip' failed at {service}: try {number}",
            at_ms=NOW,
            service=service,
        )
        for number in (1, 2)
    ]
    log.append(outage, *later)
    log.reopen()
    assert log.take("second").open[0].parked == later[:1]


def test_a_cancel_binds_an_unknown_key_to_an_aborted_transaction(log: Log, occurred) -> None:
    log.take()
    txn = log.id()
    late = log.id()
    result = only(log.append(CancelledKey(txn, "k", NOW)))
    assert result.decided is not None
    assert result.status == AppendStatus.STORED
    assert result.decided.decision == ABORT
    assert result.decided.code == "E_CANCELLED"
    assert only(log.append(CancelledKey(txn, "k", NOW))) == result
    submit = only(log.append(begun(late, "k")))
    assert submit.status is AppendStatus.BOUND
    assert submit.stored is not None
    assert submit.stored.begun.transaction == txn
    assert submit.stored.state == TransactionState.ABORTED
    occurred("cancel_before_submit")


def test_a_cancel_of_a_known_key_returns_its_transaction(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    result = only(log.append(CancelledKey(log.id(), "k", NOW)))
    assert result.status is AppendStatus.BOUND
    assert result.stored is not None
    assert result.stored.begun.transaction == txn
    assert result.stored.state == TransactionState.PREPARING


def test_taking_partitions_raises_epochs_and_returns_open_transactions(log: Log) -> None:
    assert log.take().epochs == [1, 1]
    open_txn = log.begin("open")
    done = log.begin("done")
    log.append(decided(open_txn, COMMIT), decided(done, COMMIT), Ended(done, NOW))
    reply = log.take("second")
    assert reply.epochs == [2, 2]
    assert [(s.begun.transaction, s.state, s.decided) for s in reply.open] == [
        (open_txn, TransactionState.COMMITTING, decided(open_txn, COMMIT))
    ]
    assert log.store.owner(7) == (0, 2, "second")
    assert log.store.owner(9) is None


def test_the_owner_taking_its_partitions_again_changes_nothing(log: Log) -> None:
    log.take()
    log.begin("k")
    first = log.take("second")
    assert log.take("second") == first


def test_restarts_are_counted_within_one_run(log: Log) -> None:
    assert [
        log.take("a").restarts,
        log.take("b").restarts,
        log.take("b").restarts,
        log.take("c").restarts,
    ] == [0, 1, 1, 2]
    log.reopen(run="next")
    assert log.take("d", run="next").restarts == 0


def test_a_shard_of_another_run_cannot_take_partitions(log: Log) -> None:
    """Such a shard may have had other partitions, and the ones it took would not be served."""
    log.take("mine")
    refused = log.store.take(
        TakeRequest(
            schema=1,
            shard=2,
            incarnation="of an earlier run",
            partitions=[7],
            pid=1,
            deployment_run="earlier",
        ),
        NOW,
    )
    assert refused.epochs == []
    assert refused.open == []
    owner = log.store.owner(7)
    assert owner is not None
    assert owner.shard == 0
    assert owner.epoch == 1
    assert owner.incarnation == "mine"


def test_the_recovery_count_rises_only_without_progress(log: Log) -> None:
    log.take("a")
    txn = log.id()
    log.append(begun(txn, "k"), incarnation="a")
    counts = [stored(log.take(name), txn).recoveries for name in ("b", "c", "d")]
    log.append(decided(txn, COMMIT), incarnation="d")
    counts += [stored(log.take(name), txn).recoveries for name in ("e", "f")]
    log.reopen()
    counts.append(stored(log.take("g"), txn).recoveries)
    log.append(Parked(txn, "pay", "E_X", message="", at_ms=NOW), incarnation="g")
    log.reopen()
    counts.append(stored(log.take("h"), txn).recoveries)
    assert counts == [1, 2, 3, 1, 2, 3, 1]


def test_a_new_run_does_not_count_as_a_crash_and_keeps_the_earlier_count(log: Log) -> None:
    log.take("a")
    txn = log.id()
    log.append(begun(txn, "k"), incarnation="a")
    counts = []
    for run, incarnations in (("1", "b"), ("2", "c"), ("3", "def"), ("4", "gh")):
        log.reopen(run)
        counts.append([stored(log.take(name, run=run), txn).recoveries for name in incarnations])
    assert counts == [[0], [0], [0, 1, 2], [2, 3]]


def test_partitions_move_between_shards(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    moved = log.store.take(
        TakeRequest(
            schema=1, shard=1, incarnation="other", partitions=[7], pid=1, deployment_run="run"
        ),
        NOW,
    )
    assert moved.epochs == [2]
    assert [s.begun.transaction for s in moved.open] == [txn]
    assert statuses(log.append(decided(txn, COMMIT))) == ["FENCED"]
    assert log.store.owner(8) == (0, 1, "first")


def test_a_services_database_may_not_fall_behind_the_sequence_it_reported(
    log: Log, occurred
) -> None:
    assert log.store.register_store("payment", "u1", 5) == ""
    assert log.store.register_store("payment", "u1", 7) == ""
    log.reopen()
    assert "older copy: it ends at commit 6, but had reached 7" in log.store.register_store(
        "payment", "u1", 6
    )
    assert "is not the one" in log.store.register_store("payment", "u2", 8)
    occurred("database_lost_or_older")


def test_memory_is_reloaded_after_a_failed_transaction(log: Log) -> None:
    log.take()
    txn = log.begin("k")
    # The number is too large for the database, so the write fails in the middle of the group.
    broken = Decided(txn, COMMIT, 2**63)
    with pytest.raises(OverflowError):
        log.append(broken)
    assert log.store.last_record == 1
    assert only(log.append(decided(txn, ABORT, "E_X"))).decided == decided(txn, ABORT, "E_X")


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        ("DELETE FROM records WHERE sequence = 2", "record 2 is missing"),
        ("DELETE FROM records WHERE sequence = 3", "record 3 is missing"),
        ("DELETE FROM records", "record 3 is missing"),
        ("UPDATE records SET data = x'00' WHERE sequence = 2", "record 2 is damaged"),
        ("UPDATE records SET data = 5 WHERE sequence = 2", "record 2 is damaged"),
        ("UPDATE records SET data = 'text' WHERE sequence = 2", "record 2 is damaged"),
        (
            "UPDATE meta SET value = 'x' WHERE name = 'watermark_ms'",
            "it is damaged: its meta value 'watermark_ms' is 'x'",
        ),
        (
            (
                "UPDATE records SET data = (SELECT data FROM records WHERE sequence = 1) "
                "WHERE sequence = 2"
            ),
            "record 2 is damaged",
        ),
    ],
)
def test_a_damaged_tail_is_refused(path: Path, damage: str, message: str) -> None:
    log = Log(path)
    log.take()
    txn = log.begin("k")
    log.append(decided(txn, COMMIT), Ended(txn, NOW))
    log.store.close()
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute(damage)
    connection.close()
    with pytest.raises(DefiniteError, match=f"E_STORE_REFUSED.*{message}"):
        LogStore(SqliteLogTables(path, "run"), "run", DAY)


def test_another_log_is_refused(path: Path) -> None:
    with pytest.raises(DefiniteError, match="E_STORE_REFUSED"):
        LogStore(SqliteLogTables(path, "run", expected_uuid="f" * 32), "run", DAY)


def test_a_transaction_parked_by_a_failover_stays_flagged_after_a_retry(log: Log) -> None:
    # A copy of the data keeps the mark, but not the history of the server that lost commits.
    log.take()
    held = log.begin("held")
    other = log.begin("other")
    log.append(
        Parked(held, step="", code="E_FAILOVER", message="why", at_ms=NOW),
        Parked(held, step="", code="", message="", at_ms=NOW),
    )
    taken = log.take("second")
    assert [stored(taken, txn).predates_loss for txn in (held, other)] == [True, False]


@pytest.mark.parametrize(("lost_takes", "later_ms"), [(3, -DAY), (100, 600_000), (3, 40_000 * DAY)])
def test_a_restore_reuses_no_epoch_of_the_lost_run(log: Log, lost_takes, later_ms) -> None:
    log.take()
    lost_epoch = log.epoch + lost_takes
    assert log.store.start_from_backup(NOW, NOW + later_ms)
    log.take("restored")
    assert log.epoch > lost_epoch
    assert is_id(log.id())
