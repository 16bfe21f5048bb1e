"""The log's rules for stages, waits, events and the retention of sleepers, on every engine."""

from __future__ import annotations

from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from conformance.flow_log import WEEKS_MS, FlowLog, event, flow_begun, step, wait
from needs import on_postgres
from raytx.limits import FLOW_BYTES_MAX
from raytx.orchestrator.transaction_log.append import EVENTS_MAX
from raytx.orchestrator.transaction_log.watermark import ENDED_EXEMPT_MAX
from raytx.storage import sql_tables
from raytx.storage.tables import SupersededError
from raytx.wire.log_messages import DueRequest
from raytx.wire.messages import FlowWait
from raytx.wire.records import Ended, Parked, Woken
from unit.orchestrator.transaction_log.log_bench import ABORT, COMMIT, DAY, NOW, decided, only

LATER = NOW + 10 * DAY


@pytest.fixture(params=["memory", "sqlite", on_postgres("postgres")])
def log(request, engine):
    one = engine(request.param)
    found = FlowLog(lambda _: one.open_log())
    found.engine = one
    yield found
    found.store.close()


def test_stages_are_stored_once_in_order_and_before_the_decision(log) -> None:
    txn = log.flow()
    assert log.says(step(txn), step(txn), step(txn, 2)) == ["STORED", "STORED", "REFUSED"]
    log.reopen()
    assert log.says(step(txn), step(txn, 1), decided(txn, ABORT)) == ["STORED"] * 3
    late = only(log.append(step(txn, 2)))
    assert late.status.name == "REFUSED"
    assert late.decided == decided(txn, ABORT)
    assert only(log.take("second").open).flow.stages == [step(txn), step(txn, 1)]


def test_an_event_makes_a_sleeper_due_and_only_a_woken_record_resumes_it(log) -> None:
    (txn,) = log.sleepers(1)
    assert log.due() == []
    assert log.says(Woken(txn, 1, NOW)) == ["REFUSED"]
    assert log.says(event(txn, item="other"), event(txn)) == ["STORED", "STORED"]
    log.reopen()
    assert log.take().open == []
    assert log.store.open_count == 0
    assert log.due() == [txn]
    log.sequence = 100
    assert log.says(Woken(txn, 0, NOW)) == ["REFUSED"]
    first, again = (only(log.append(Woken(txn, 1, NOW))) for _ in range(2))
    assert first == again
    assert first.stored.flow.wakes == [Woken(txn, 1, NOW, by_event=True)]
    assert (log.take().open, log.due()) == ([first.stored], [])


def test_a_wake_record_says_whether_the_flow_was_retried_after_a_failover(log) -> None:
    retried = log.flow()
    other = log.flow()
    log.append(
        Parked(retried, step="", code="E_FAILOVER", message="why", at_ms=NOW),
        Parked(retried, step="", code="", message="", at_ms=NOW),
    )
    log.append(wait(retried), wait(other), event(retried), event(other))
    woken = [one.stored for one in log.append(Woken(retried, 0, NOW), Woken(other, 0, NOW))]
    assert [one.retried_after_loss for one in woken] == [True, False]
    assert not any(one.predates_loss for one in woken)


def test_the_first_event_wins_even_after_the_flow_has_ended(log) -> None:
    txn = log.flow()
    assert log.says(event(txn), wait(txn)) == ["STORED", "STORED"]
    assert log.due() == [txn]
    log.append(Woken(txn, 0, NOW), decided(txn, COMMIT), Ended(txn, NOW))
    sent = event(txn), event(txn, b"no"), event(txn, item="new"), event(log.id())
    assert log.says(*sent) == ["STORED", "CONFLICT", "REFUSED", "UNKNOWN"]
    assert log.says(event(log.begin("a saga"))) == ["REFUSED"]


def test_a_late_event_is_not_stored_until_the_flow_waits_for_it_again(log) -> None:
    txn = log.flow()
    late = replace(event(txn), at_ms=NOW + 6)
    log.append(wait(txn, 0, NOW + 5))
    assert log.says(late) == ["BETWEEN_WAITS"]
    assert log.due(NOW + 4) == []
    assert log.due(NOW + 5) == [txn]
    woken = only(log.append(Woken(txn, 0, NOW + 5, by_event=True)))
    assert not woken.stored.flow.wakes[0].by_event
    timer = replace(wait(txn, 1), wait=FlowWait(event="", item="", since_ms=NOW, until_ms=NOW))
    assert log.says(late, timer, late) == ["BETWEEN_WAITS", "STORED", "REFUSED"]
    assert log.says(Woken(txn, 1, NOW), wait(txn, 2), late) == ["STORED"] * 3


def test_each_saga_has_its_own_limit_of_wakes(log) -> None:
    crowd = log.sleepers(3)
    other = log.id()
    log.append(replace(flow_begun(other), flow="other"), wait(other, 0, NOW + WEEKS_MS + 1))
    saga = flow_begun(other).flow
    now_ms = NOW + WEEKS_MS + 1
    for limits, expected in ({}, [*crowd[:2], other]), ({saga: 0}, [other]):
        due = log.store.due(DueRequest([7], now_ms, limit=2, limits=limits))
        assert [one.transaction for one in due] == expected


def test_an_event_does_not_read_the_earlier_records_of_a_long_flow(log, monkeypatch) -> None:
    (txn,) = log.sleepers(1)
    log.append(*(event(txn, item=str(number)) for number in range(200)))
    log.append(event(txn, item="warms the cache"))
    decoded = Mock(wraps=sql_tables.decode_record)
    monkeypatch.setattr(sql_tables, "decode_record", decoded)
    sent = event(txn, b"no", item="7"), event(txn, b"no", item="warms the cache"), event(txn)
    assert [log.says(one) for one in sent] == [["CONFLICT"], ["CONFLICT"], ["STORED"]]
    assert log.due() == [txn]
    flow = only(log.append(Woken(txn, 1, NOW, known_events=201))).stored.flow
    assert flow.stages == []
    assert flow.events == [event(txn)]
    assert decoded.call_count <= 3


def test_cancelled_sleepers_bypass_the_wake_limit_and_events_precede_timeouts(log) -> None:
    timed_out, signalled, cancelled = log.sleepers(3)
    log.append(event(signalled), decided(cancelled, ABORT))
    assert log.due(NOW + WEEKS_MS, 0) == [cancelled]
    assert log.due(NOW + WEEKS_MS, 1) == [cancelled, signalled]
    assert log.due(NOW + WEEKS_MS) == [cancelled, signalled, timed_out]
    assert only(log.append(Woken(cancelled, 1, NOW))).stored.decided == decided(cancelled, ABORT)


def test_a_full_disk_refuses_events_and_wakes_only_cancelled_sleepers(log) -> None:
    txn = log.flow()
    (cancelled,) = log.sleepers(1)
    log.append(event(txn))
    with patch.object(log.store.tables, "has_room", return_value=False):
        sent = event(txn, item="new"), event(txn), step(txn), wait(txn, 1)
        assert log.says(*sent) == ["FULL", "STORED", "STORED", "STORED"]
        log.append(decided(cancelled, ABORT))
        assert log.due() == [cancelled]
    assert log.due() == [cancelled, txn]


def test_the_number_of_events_per_flow_is_limited(engine) -> None:
    one = engine("memory")
    log = FlowLog(lambda _: one.open_log())
    large = log.flow()
    many = log.flow()
    sent = event(large, bytes(FLOW_BYTES_MAX)), event(large, item="more")
    assert log.says(*sent) == ["STORED", "TOO_LARGE"]
    sent = (event(many, item=str(number)) for number in range(EVENTS_MAX + 1))
    assert log.says(*sent) == ["STORED"] * EVENTS_MAX + ["TOO_LARGE"]


def test_a_sleeper_older_than_the_retention_period_is_not_purged_when_it_wakes(log) -> None:
    txn, other = log.sleepers(2)
    gone = log.begin("gone")
    log.append(decided(gone, COMMIT), Ended(gone, NOW))
    log.purge(LATER)
    before = log.reply(event(txn), now_ms=LATER)
    assert before.watermark_ms == LATER - 1_000
    assert before.exempt == []
    assert log.store.tables.stored([gone]) == []
    woken = log.reply(Woken(txn, 1, LATER), now_ms=LATER)
    assert woken.watermark_ms == before.watermark_ms
    assert woken.exempt == [txn]
    assert only(woken.results).stored.flow.stages == [step(txn), wait(txn, 1)]
    # The sleeper does not hold back the watermark, even after a restart.
    log.reopen()
    risen = log.reply(now_ms=LATER + DAY)
    assert risen.watermark_ms == LATER + DAY - 1_000
    assert risen.exempt == [txn]
    # The transaction leaves the exempt list only when the watermark rises.
    assert log.reply(wait(txn, 2), now_ms=LATER + DAY).exempt == [txn]
    assert log.reply(Woken(txn, 2, LATER), now_ms=LATER + DAY).exempt == [txn]
    log.append(decided(txn, COMMIT), Ended(txn, LATER + DAY), now_ms=LATER + DAY)
    log.purge(LATER + 3 * DAY)
    assert [one.begun.transaction for one in log.store.tables.stored([txn, other])] == [other]
    if reader := log.engine.read_log():
        assert reader.verify() == []
        assert len(list(reader.records())) == 3
        reader.close()


def test_a_blocked_watermark_advances_to_keep_the_exempt_list_short(log) -> None:
    ids = log.sleepers(ENDED_EXEMPT_MAX + 1)
    holding = log.begin("slow", NOW + DAY)
    for txn in ids:
        records = decided(txn, ABORT), Woken(txn, 1, LATER)
        held = log.reply(*records, now_ms=LATER)
    log.append(*(Ended(txn, LATER) for txn in ids), now_ms=LATER)
    assert held.watermark_ms == NOW + DAY
    assert held.exempt == ids
    risen = log.reply(now_ms=LATER + 1_000)
    assert risen.watermark_ms == NOW + DAY + 1
    assert risen.exempt == [holding]


def test_only_the_current_log_owner_reports_a_position(log) -> None:
    txn = log.begin("open")
    stamp = log.reply(decided(txn, COMMIT), now_ms=NOW).stamp
    position = log.store.position()
    taken = log.take()
    assert position.sequence == stamp
    assert position.history == taken.history
    assert taken.stamp == 2
    assert [one.transaction for one in position.committing] == [txn]
    if log.engine.has_zombies:
        log.engine.open_log().close()
        with pytest.raises(SupersededError):
            log.store.position()
