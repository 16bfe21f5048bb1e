"""The log moves a key once, and purges attempts without losing the key, on both engines."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from postgres_storage.log_of_both_engines import log  # noqa: F401 - a fixture
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.wire.messages import ActKind, Redrive
from raytx.wire.records import Act, Begun, Decided, Decision, Ended, Parked, Resolved, Signalled
from unit.orchestrator.transaction_log.log_bench import ABORT, DAY, NOW, begun, only, statuses

pytestmark = pytest.mark.gate_on_postgres

# ruff: noqa: F811 - the fixture


def aborted(log, key: str = "order", **more) -> str:
    txn = log.begin(key)
    log.append(Decided(txn, ABORT, NOW, "WRONG", **more), Ended(txn, NOW))
    return txn


def attempt(log, old: str, key: str = "order", at_ms: int = NOW) -> Begun:
    origin = Redrive(old, "identity", "ann", reason="", include=("submitted",), was_submitted=True)
    return replace(begun(log.id(at_ms), key), origin=origin, began_ms=at_ms, start_ms=at_ms)


def holder(log, key: str = "order") -> str | None:
    with closing(LogReader(log.path.read_log())) as reader:
        assert reader.verify() == []
        return reader.bound_to([key]).get(key)


def test_of_two_redrives_in_one_write_the_first_wins_and_a_resent_one_is_stored_once(log) -> None:
    old = aborted(log)
    first = attempt(log, old)
    second = attempt(log, old)
    won, lost = log.append(first, second)
    assert statuses([won, lost]) == ["STORED", "BOUND"]
    assert lost.redriven_as == first.transaction
    assert statuses(log.append(first, second)) == ["STORED", "BOUND"]
    assert holder(log) == first.transaction


def test_the_log_orders_a_late_cancel_and_a_redrive(log) -> None:
    cancelled = aborted(log, "cancelled")
    redriven = aborted(log)
    late = [
        Act(txn, ActKind.LATE_CANCEL, who="", reason="", at_ms=NOW) for txn in (cancelled, redriven)
    ]
    new = attempt(log, redriven)
    results = log.append(late[0], attempt(log, cancelled, "cancelled"), new, late[1])
    assert statuses(results) == ["STORED", "REFUSED", "STORED", "REFUSED"]
    assert "--include cancelled" in results[1].obstacle
    assert results[3].redriven_as == new.transaction


def test_late_events_leave_one_record_and_only_after_an_abort(log) -> None:
    ended = aborted(log)
    aborting = log.begin("aborting")
    committed = log.begin("committed")
    log.append(Decided(aborting, ABORT, NOW, "WRONG"), Decided(committed, Decision.COMMIT, NOW))
    orders = ended, aborting, committed
    late = [
        Signalled(txn, event, item="", body=b"", sender="", at_ms=NOW)
        for txn in orders
        for event in "ab"
    ]
    for _ in range(2):
        assert set(statuses(log.append(*late))) == {"REFUSED"}
    with closing(LogReader(log.path.read_log())) as reader:
        assert [len(reader.all_acts(txn)) for txn in orders] == [1, 1, 0]


def test_only_an_abort_that_has_ended_loses_its_key(log) -> None:
    old = log.begin("order")
    assert only(log.append(attempt(log, old))).obstacle == "it is still running"
    log.append(Decided(old, ABORT, NOW, "WRONG"))
    assert "rollback has not finished" in only(log.append(attempt(log, old))).obstacle
    assert statuses(log.append(Ended(old, NOW), attempt(log, old))) == ["STORED", "STORED"]


def test_an_abort_whose_effects_may_stand_is_never_redriven(log) -> None:
    whole = aborted(log, is_resolved=True)
    by_step = log.begin("step")
    log.append(
        Decided(by_step, ABORT, NOW, "WRONG"), Parked(by_step, "pay", "E_X", message="", at_ms=NOW)
    )
    log.append(Resolved(by_step, "pay", ABORT, "ann", "by hand", NOW), Ended(by_step, NOW))
    for result in log.append(attempt(log, whole), attempt(log, by_step, "step")):
        assert "an operator has resolved it" in result.obstacle


def test_purging_the_old_attempt_leaves_the_key_with_the_new_one(log) -> None:
    old = aborted(log)
    expired = aborted(log, "expired")
    new = attempt(log, old, at_ms=NOW + DAY)
    assert statuses(log.append(new, now_ms=NOW + DAY)) == ["STORED"]
    for day in (3, 4, 5):
        now_ms = NOW + day * DAY
        log.purge(now_ms)
        late = only(log.append(attempt(log, expired, "expired", now_ms), now_ms=now_ms))
        assert late.obstacle == "it has expired"
    with closing(LogReader(log.path.read_log())) as reader:
        assert [one.transaction for one in reader.iterate()] == [new.transaction]
    assert holder(log) == new.transaction
