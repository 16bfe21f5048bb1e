"""Steps that wait on `NotYet` do not delay others, and the log records since when and why."""

from __future__ import annotations

import pytest

from raytx.definitions.definition import DEADLINE_MS_MAX, encode_plain
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import ReplyTo
from raytx.orchestrator.core.recovery.recovery import INTERVAL_MS
from raytx.orchestrator.core.state.not_yet import RECORD_EVERY_MS
from raytx.retry import BUDGET_TOKENS_MAX, RetryPolicy
from raytx.wire.messages import Inquiry, Kind, Status, SubmitRequest
from raytx.wire.records import Decision, Parked
from unit.orchestrator.core.coordinator_bench import (
    NOW_MS,
    CoreBench,
    Input,
    codes,
    commands,
    saga,
    sent,
    step,
    stored_transaction,
)

HOUR_MS = 3_600_000


def not_yet(bench, command, reason="in review", after_ms=5_000):
    return bench.reply(command, Status.NOT_YET, message=reason, retry_after_ms=after_ms)


def waits(effects):
    return [
        (one.step, one.message, one.at_ms)
        for one in effects.records
        if isinstance(one, Parked) and one.is_wait
    ]


def begin_waiting(bench, count, after_ms=HOUR_MS):
    for number in range(count):
        (prepare,) = commands(bench.begun(number=number, key=f"k{number}", duration_ms=2 * HOUR_MS))
        not_yet(bench, prepare, after_ms=after_ms)


def test_a_wait_is_recorded_once_and_ended_by_the_vote():
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    assert waits(not_yet(bench, prepare)) == [("a", "in review", NOW_MS)]
    (poll,) = commands(bench.tick(5_000))
    assert waits(not_yet(bench, poll)) == []
    (poll,) = commands(bench.tick(5_000))
    assert waits(bench.reply(poll, Status.YES)) == [("a", "", bench.now_ms)]


def test_a_short_wait_writes_nothing():
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    assert not_yet(bench, prepare, after_ms=0).records == []
    effects = bench.tick(100)
    assert effects.records == []
    assert codes(bench.reply(commands(effects)[0], Status.YES)) == [("Decided", "")]


def test_a_changing_reason_is_recorded_once_a_minute():
    bench = CoreBench()
    (poll,) = commands(bench.begun(duration_ms=HOUR_MS))
    recorded = []
    for place in range(13):
        recorded += waits(not_yet(bench, poll, f"place {place}"))
        effects = bench.tick(RECORD_EVERY_MS // 12)
        recorded += waits(effects)
        (poll,) = commands(effects)
    assert [(step, since_ms) for step, _, since_ms in recorded] == [("a", NOW_MS)] * 2


def test_an_error_ends_the_wait_but_a_restart_of_the_service_does_not():
    bench = CoreBench()
    not_yet(bench, commands(bench.begun())[0])
    (poll,) = commands(bench.tick(5_000))
    assert waits(bench.reply(poll, Status.NOT_SERVING, "E_NOT_READY")) == []
    (poll,) = commands(bench.tick(200))
    assert waits(bench.reply(poll, Status.ERROR, "E_SERVICE_ERROR")) == [("a", "", bench.now_ms)]


def test_a_timeout_ends_the_wait_and_reports_the_reason_for_waiting():
    bench = CoreBench()
    not_yet(bench, commands(bench.begun())[0], after_ms=HOUR_MS)
    effects = bench.tick(30_000)
    assert effects.records[0].message.endswith("waited for A: in review")
    assert waits(bench.stored(effects)) == [("a", "", bench.now_ms)]


def test_a_wait_does_not_count_as_progress_while_another_step_is_running():
    bench = CoreBench(saga(step("a"), step("b"), step("c", "b")))
    first, second = commands(bench.begun())
    assert waits(not_yet(bench, first)) == []
    effects = bench.reply(second, Status.YES, result=encode_plain(1))
    assert waits(effects) == []
    assert waits(bench.reply(commands(effects)[0], Status.YES)) == [("a", "in review", NOW_MS)]


@pytest.mark.parametrize(("crashes", "recorded"), [(0, []), (1, [("a", "in review", 7)])])
def test_a_wait_keeps_its_start_time_and_counts_as_progress_after_a_crash(crashes, recorded):
    wait = Parked(
        stored_transaction().begun.transaction,
        "a",
        code="",
        message="in review",
        at_ms=7,
        service="A",
        is_wait=True,
    )
    bench = CoreBench(adopted=[stored_transaction(recoveries=crashes, waits=[wait])])
    assert bench.adopted.records == []
    assert waits(not_yet(bench, commands(bench.adopted)[0])) == recorded


def test_a_successor_ends_a_wait_that_it_recovered():
    wait = Parked(
        stored_transaction().begun.transaction,
        "a",
        code="",
        message="in review",
        at_ms=7,
        service="A",
        is_wait=True,
    )
    bench = CoreBench(adopted=[stored_transaction(decision=Decision.ABORT, waits=[wait])])
    assert waits(bench.adopted) == [("a", "", NOW_MS)]


def test_the_trial_of_a_suspect_ends_when_it_waits():
    bench = CoreBench(adopted=[stored_transaction(n, recoveries=5) for n in (1, 2)])
    not_yet(bench, commands(bench.stored(bench.adopted))[0])
    assert codes(bench.tick(INTERVAL_MS)) == [("Parked", ""), ("Parked", "E_SUSPECT")]


def test_waiting_orders_leave_capacity_for_other_orders_and_for_approvals():
    order = saga()
    approve = Saga(name="approve", input=Input, steps=[step("a")])
    bench = CoreBench()
    bench.core = Coordinator({("sample", 1): order, ("approve", 1): approve}, open_max=10)
    bench.core.take_partitions(dict.fromkeys(range(256), 1), [], NOW_MS)
    # This is eight times the number of transactions that may wait for a slow service.
    begin_waiting(bench, 40)
    why = "40 transactions of sample are parked or waiting on NotYet"
    assert bench.core.overloaded == {"sample": why}
    assert bench.submit(key="one more").lookups[0].default.code == "E_OVERLOADED"
    approval = SubmitRequest(
        number=1, key="approval", flow="approve", input=encode_plain({}), duration_ms=0
    )
    assert codes(bench.core.submit([(ReplyTo("c", 1), approval)], NOW_MS)) == [("Begun", "")]


def test_a_waiting_transaction_frees_its_slot_when_its_partition_moves():
    bench = CoreBench()
    begin_waiting(bench, 40)
    bench.core.drop_partitions(range(256), NOW_MS)
    assert bench.core.overloaded == {}
    assert bench.core.service_limits.services["A"].waiting == 0


def test_polls_do_not_use_up_the_retries_of_other_transactions():
    bench = CoreBench(open_max=4_096)
    begin_waiting(bench, 2 * BUDGET_TOKENS_MAX, after_ms=980)
    (lost,) = commands(bench.begun(key="lost"))
    repeated = commands(bench.tick(1_000))
    assert len(repeated) < 2 * BUDGET_TOKENS_MAX
    assert lost.transaction in {command.transaction for command in repeated}


def test_polls_do_not_count_as_failed_attempts():
    bench = CoreBench(saga(step("a", prepare_retry=RetryPolicy(attempts_max=2))))
    (poll,) = commands(bench.begun(duration_ms=HOUR_MS))
    for _ in range(5):
        not_yet(bench, poll)
        (poll,) = commands(bench.tick(5_000))
    assert sent(bench.tick(1_000)) == [("a", "PREPARE", 7)]
    assert ("Decided", "E_SERVICE_UNAVAILABLE") in codes(bench.tick(1_000))


def test_a_perform_is_parked_when_it_has_waited_for_a_day():
    bench = CoreBench(saga(step("a"), step("mail", after_commit=True)))
    commit, poll = commands(bench.committed())
    bench.reply(commit, Status.ACK)
    while not (parked := [c for _, c in codes(not_yet(bench, poll, after_ms=HOUR_MS)) if c]):
        (poll,) = commands(bench.tick(HOUR_MS))
    assert parked == ["E_TIMEOUT"]
    assert bench.now_ms - NOW_MS == DEADLINE_MS_MAX


def test_a_hold_of_a_waiting_transaction_is_not_in_doubt():
    bench = CoreBench(saga(step("hold"), step("review")))
    hold, review = commands(bench.begun())
    bench.reply(hold, Status.YES)
    inquiries = [Inquiry(hold.transaction, "hold", 1)]
    bench.reply(review, Status.ERROR, "E_SERVICE_ERROR")
    assert bench.core.inquire(inquiries) == ([], [])
    not_yet(bench, review)
    assert [command.kind for command in bench.core.inquire(inquiries)[0]] == [Kind.PREPARE]
