"""The coordinator's answers to conflicts, fences, full disks, early cancels and inquiries."""

from __future__ import annotations

from typing import override

import pytest

from raytx.definitions.definition import check_key, encode_plain, newest
from raytx.definitions.saga import Saga
from raytx.definitions.settings import SERVICE_LIMITS
from raytx.errors import ErrorCode
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.effects import (
    Effects,
    LogEvent,
    Lookup,
    ReplyTo,
    rejection,
    retry_message,
)
from raytx.orchestrator.core.load import admission
from raytx.orchestrator.core.load.service_limits import SLOW_MS_MAX, ServiceLimits
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.states import TRANSITIONS, StateEvent
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.timers import BUCKET_MS, Timers
from raytx.retry import RetryBudget, RetryPolicy
from raytx.wire.ids import epoch_of, fingerprint_of, make_id, partition_of, partition_of_key
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Inquiry, Kind, OutcomeStatus, Status
from raytx.wire.records import (
    Begun,
    CancelledKey,
    Decided,
    Decision,
    StoredTransaction,
    TransactionState,
)
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    NOW_MS,
    CoreBench,
    Input,
    answers,
    codes,
    commands,
    opened,
    outcomes,
    saga,
    sent,
    step,
    stored_transaction,
)

SECOND = ReplyTo("client", 2)
THIRD = ReplyTo("other", 3)


def bound(
    bench: CoreBench,
    number: int,
    stored: StoredTransaction,
    status: AppendStatus = AppendStatus.BOUND,
) -> Effects:
    """The log answers a submit's Begun with the transaction that holds the key."""
    (begun,) = bench.submit(number=number, key=stored.begun.key).records
    return bench.core.appended([(begun, AppendResult(status, None, stored))], NOW_MS)


def test_a_key_bound_to_another_transaction_gets_that_transactions_outcome() -> None:
    bench = CoreBench()
    ended = stored_transaction(1, Decision.ABORT, ended=True, input=encode_plain({"amount": 2}))
    conflict = bound(bench, 1, ended, AppendStatus.CONFLICT)
    assert answers(conflict) == [(1, "REJECTED", "E_KEY_CONFLICT")]
    assert ended.begun.transaction in outcomes(conflict)[0].message
    begun = ended.begun
    fitting = StoredTransaction(
        Begun(
            begun.transaction,
            "q1",
            fingerprint_of("sample", encode_plain({})),
            "sample",
            version=1,
            input=begun.input,
            began_ms=1,
            deadline_ms=2,
            duration_ms=3,
        ),
        TransactionState.ABORTED,
        ended.decided,
    )
    effects = bound(bench, 2, fitting)
    assert answers(effects) == [(2, "ABORTED", "E_TIMEOUT")]
    assert outcomes(effects)[0].transaction == begun.transaction
    assert bench.core.open_count == 0


def test_a_duplicate_answer_to_the_begun_record_changes_nothing() -> None:
    bench = CoreBench()
    begun = bench.submit()
    assert sent(bench.stored(begun)) == [("a", "PREPARE", 1)]
    assert not bench.stored(begun).commands
    bench.core.drop_partitions(range(256), NOW_MS)
    assert not bench.stored(begun).commands


def test_a_full_disk_refuses_the_submit_and_asks_later_callers_to_retry() -> None:
    bench = CoreBench()
    (begun,) = bench.submit().records
    bench.submit(number=2)
    effects = bench.answered((begun, AppendStatus.FULL))
    assert answers(effects) == [(1, "REJECTED", "E_DISK_FULL"), (2, "RETRY", "E_NOT_READY")]
    assert bench.core.open_count == 0
    # The refused submit has not used up its key.
    assert bench.submit(number=3).records


def test_after_a_fenced_append_all_callers_are_asked_to_retry() -> None:
    bench = CoreBench()
    (begun,) = bench.submit().records
    bench.submit(number=2)
    (cancel,) = bench.core.cancel(THIRD, "other key", "", NOW_MS).records
    effects = bench.answered((begun, AppendStatus.FENCED), (cancel, AppendStatus.FENCED))
    assert answers(effects) == [
        (1, "RETRY", "E_NOT_READY"),
        (2, "RETRY", "E_NOT_READY"),
        (3, "RETRY", "E_NOT_READY"),
    ]
    assert effects.fenced == {partition_of_key("k"), partition_of_key("other key")}
    assert bench.core.open_count == 0
    again = bench.answered((begun, AppendStatus.FENCED), (cancel, AppendStatus.STORED))
    assert again.outcomes == []
    assert again.fenced == {partition_of_key("k")}


def test_a_decision_about_a_transaction_unknown_to_the_log_raises_an_alarm() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    (decided,) = bench.reply(prepare, Status.YES).records
    effects = bench.core.appended([(decided, AppendResult(AppendStatus.UNKNOWN))], NOW_MS)
    (notice,) = effects.log_events
    assert notice.event == "unknown_to_log"
    assert notice.level == "CRITICAL"
    assert notice.transaction == decided.transaction
    assert effects.outcomes == []
    assert effects.commands == {}
    bench.core.drop_partitions(range(256), NOW_MS)
    assert not bench.stored(Effects(records=[decided])).commands


def test_a_cancel_by_key_binds_an_unknown_key() -> None:
    bench = CoreBench()
    effects = bench.core.cancel(CALLER, "k", "", NOW_MS)
    (record,) = effects.records
    assert isinstance(record, CancelledKey)
    assert record.key == "k"
    assert record.at_ms == NOW_MS
    assert partition_of(record.transaction) == partition_of_key("k")
    assert not effects.outcomes
    (outcome,) = outcomes(bench.stored(effects))
    assert outcome.status == OutcomeStatus.ABORTED
    assert outcome.code == "E_CANCELLED"
    assert outcome.transaction == record.transaction
    assert not bench.stored(effects).outcomes


def test_a_cancel_by_key_applies_to_the_transaction_found_in_the_log() -> None:
    bench = CoreBench(adopted=[])
    (record,) = bench.core.cancel(CALLER, "q1", "", NOW_MS).records
    effects = bench.core.appended(
        [(record, AppendResult(AppendStatus.BOUND, None, stored_transaction(1)))], NOW_MS
    )
    assert codes(effects) == [("Decided", "E_CANCELLED")]
    assert answers(bench.applied(effects)) == [(1, "ABORTED", "E_CANCELLED")]


def test_a_cancel_by_key_that_cannot_be_stored_is_refused() -> None:
    bench = CoreBench()
    (record,) = bench.core.cancel(CALLER, "k", "", NOW_MS).records
    assert answers(bench.answered((record, AppendStatus.FULL))) == [(1, "REJECTED", "E_DISK_FULL")]
    assert answers(bench.core.cancel(CALLER, "", "", NOW_MS)) == [(1, "REJECTED", "E_INVALID_KEY")]
    bench.core.drop_partitions([partition_of_key("k")], NOW_MS)
    assert answers(bench.core.cancel(CALLER, "k", "", NOW_MS)) == [(1, "RETRY", "E_NOT_READY")]


def test_a_cancel_by_id_applies_to_an_open_transaction() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    assert codes(bench.core.cancel(SECOND, "", prepare.transaction, NOW_MS)) == [
        ("Decided", "E_CANCELLED")
    ]


def test_a_cancel_gets_the_outcome_even_if_the_begun_record_is_not_durable_yet() -> None:
    bench = CoreBench()
    begun = bench.submit()
    bench.core.lookup(SECOND, "k", "", NOW_MS)
    (prepare,) = commands(bench.stored(begun))
    assert answers(bench.applied(bench.reply(prepare, Status.YES))) == [
        (1, "COMMITTED", ""),
        (2, "COMMITTED", ""),
    ]


def test_dropping_a_partition_affects_only_its_own_callers() -> None:
    bench = CoreBench()
    bench.begun()
    bench.core.cancel(SECOND, "k", "", NOW_MS)
    (kept,) = bench.core.cancel(THIRD, "other key", "", NOW_MS).records
    effects = bench.core.drop_partitions([partition_of_key("k"), 999], NOW_MS)
    assert sorted(answers(effects)) == [(1, "RETRY", "E_NOT_READY"), (2, "RETRY", "E_NOT_READY")]
    assert partition_of_key("k") not in bench.core.epochs
    assert answers(bench.answered((kept, AppendStatus.STORED))) == [(3, "ABORTED", "E_CANCELLED")]


def test_an_inquiry_is_answered_after_the_decision_and_not_before() -> None:
    bench = CoreBench(
        saga(step("a")),
        [
            stored_transaction(1),
            stored_transaction(2, Decision.COMMIT),
            stored_transaction(3, Decision.ABORT),
        ],
    )
    asked = [Inquiry(stored_transaction(n).begun.transaction, "a", 2) for n in (1, 2, 3)]
    strange = Inquiry(make_id(1, 9, 1, 9), "a", 1)
    settled, absent = bench.core.inquire([*asked, strange])
    assert [(c.transaction, c.step, c.kind, c.epoch, c.request, c.attempt) for c in settled] == [
        (asked[0].transaction, "a", Kind.PREPARE, 2, b"", 0),
        (asked[1].transaction, "a", Kind.COMMIT, 2, b"", 0),
        (asked[2].transaction, "a", Kind.ROLLBACK, 2, b"", 0),
    ]
    assert absent == [strange]
    bench.core.drop_partitions([9], NOW_MS)
    # This shard does not own the partition, so its answer has no authority.
    command = bench.core.answer_loaded(strange, stored_transaction(9, Decision.ABORT), 0)
    assert command.kind == Kind.ROLLBACK
    assert command.epoch == 0


def test_the_refusal_of_an_unknown_transaction_names_its_id_or_key() -> None:
    bench = CoreBench()
    (by_key,) = bench.core.lookup(CALLER, "q1", "", NOW_MS).lookups
    assert by_key.key == "q1"
    assert by_key.transaction == ""
    assert by_key.subscriber.fingerprint is None
    (outcome,) = outcomes(bench.core.loaded(by_key, None, NOW_MS))
    assert outcome.status == OutcomeStatus.REJECTED
    assert outcome.code == "E_UNKNOWN"
    assert outcome.message == "no key 'q1' in the log"
    (by_id,) = bench.core.lookup(CALLER, "", "abc", NOW_MS).lookups
    assert (
        outcomes(bench.core.loaded(by_id, None, NOW_MS))[0].message
        == "no transaction abc in the log"
    )


def test_an_overload_names_its_service_and_other_sagas_continue() -> None:
    bench = CoreBench(saga(step("a")), open_max=4)
    first = [bench.begun(number=n, key=f"k{n}") for n in (1, 2)]
    (lookup,) = bench.submit(number=3, key="k3").lookups
    assert lookup.key == "k3"
    assert lookup.transaction == ""
    assert lookup.subscriber.fingerprint == fingerprint_of("sample", encode_plain({}))
    (outcome,) = outcomes(bench.core.loaded(lookup, None, NOW_MS))
    assert outcome.code == "E_OVERLOADED"
    assert outcome.service == "A"
    assert outcome.retry_after_ms == 10
    assert set(bench.core.overloaded) == {"sample"}
    bench.reply(commands(first[0])[0], Status.YES)
    assert bench.core.overloaded == {}
    assert bench.submit(number=3, key="k3").records


def test_ids_follow_the_wall_clock_and_stay_above_the_watermark() -> None:
    bench = CoreBench()
    seen = [bench.submit(key="a").records[0].transaction]
    bench.core.watermark_ms = 5_000
    seen.append(bench.submit(key="b").records[0].transaction)
    bench.core.clock_step_ms = -900
    bench.core.watermark_ms = 0
    seen += [r.transaction for key in ("c", "d") for r in bench.submit(key=key).records]
    assert [int(i[:12], 16) for i in seen] == [1_000, 5_001, 100, 100]
    assert [int(i[22:], 16) for i in seen] == [1, 2, 3, 4]
    assert {epoch_of(i) for i in seen} == {1}


def test_the_begun_record_has_the_deadline_and_the_fingerprint() -> None:
    bench = CoreBench(
        saga(deadline_ms=7_000, business_key=lambda data: "b" * 300 + str(data.amount))
    )
    (begun,) = bench.submit(data={"amount": 4}).records
    assert begun.flow == "sample"
    assert begun.version == 1
    assert begun.key == "k"
    assert begun.input == encode_plain({"amount": 4})
    assert begun.fingerprint == fingerprint_of("sample", encode_plain({"amount": 4}))
    assert begun.began_ms == NOW_MS
    assert begun.deadline_ms == NOW_MS + 7_000
    assert begun.duration_ms == 7_000
    assert begun.business_key == "b" * 256
    (begun,) = bench.submit(key="j", duration_ms=50).records
    assert begun.deadline_ms == NOW_MS + 50
    assert begun.duration_ms == 50


def test_the_next_due_time_is_that_of_the_earliest_timer() -> None:
    bench = CoreBench()
    assert bench.core.next_due_ms is None
    bench.begun()
    assert bench.core.next_due_ms == NOW_MS + 1_000
    timers = Timers()
    timers.arm("late", 3 * BUCKET_MS)
    timers.arm("early", BUCKET_MS - 1)
    timers.arm("too", BUCKET_MS)
    assert timers.next_ms == BUCKET_MS
    assert timers.due(BUCKET_MS - 1) == []
    assert timers.due(3 * BUCKET_MS) == ["early", "too", "late"]
    assert timers.next_ms is None


def test_forgetting_a_transaction_keeps_its_key_if_another_transaction_uses_it() -> None:
    table = OpenTransactions()
    first, second = (opened(stored_transaction(n).begun) for n in (1, 2))
    second.begun = first.begun.__class__(second.id, first.begun.key, b"", "sample", 1, b"", 1, 2, 3)
    table.add(first)
    table.add(second)
    table.forget(first)
    assert table.find(first.begun.key, "") == second
    assert table.find("", first.id) is None
    table.forget(second)
    table.forget(second)
    assert len(table) == 0
    assert table.find(first.begun.key, "") is None
    table.epochs[5] = 1
    assert table.owns(first.id)
    assert not table.owns(make_id(1, 6, 1, 1))


def test_service_limits_count_each_step_once_and_measure_first_attempts() -> None:
    service_limits = ServiceLimits(SERVICE_LIMITS, [].append)
    progress = StepProgress(step("a"))
    policy = progress.step.prepare_retry

    def timeout_ms(one: StepProgress, now_ms: int) -> int:
        service_limits.on_send(one, policy, now_ms)
        return one.due_ms - now_ms

    assert timeout_ms(progress, 1_000) == policy.attempt_timeout_ms
    service_limits.on_send(progress, policy, 2_000)
    a = [("A", "a")]
    assert service_limits.find_overload([("Z", "z"), *a], 1, 1, 0).service == "A"
    assert service_limits.find_overload(a, 2, 1, 0) is None
    assert progress.first_sent_ms == 1_000
    service_limits.on_answer(progress, 1, 5_000)
    assert service_limits.find_overload(a, 1, 1, 0) is None
    progress.stop_awaiting()
    assert timeout_ms(progress, 3_000) == 3 * (5_000 - 1_000) // 8
    assert service_limits.find_overload(a, 1, 1, 0).service == "A"
    for _ in range(50):
        service_limits.on_answer(progress, 1, 100_000)
    assert timeout_ms(progress, 3_000) == SLOW_MS_MAX
    parked = StepProgress(step("b"))
    parked.parked = True
    assert timeout_ms(parked, 1) == policy.backoff_ms_max
    assert service_limits.find_overload([("B", "b")], 1, 1, 0) is None


def test_only_an_answer_to_the_latest_retry_allows_more_retries() -> None:
    def left(attempt: int) -> int:
        service_limits = ServiceLimits(SERVICE_LIMITS, [].append)
        progress = StepProgress(step("a"))
        while service_limits.may_retry(progress, 0):
            pass
        progress.attempt = 3
        service_limits.on_answer(progress, attempt, 0)
        return sum(service_limits.may_retry(progress, 0) for _ in range(9))

    assert [left(attempt) for attempt in (1, 2, 3)] == [0, 0, 2]


def test_the_retry_budget_refills_with_time_up_to_a_limit() -> None:
    budget = RetryBudget()
    assert sum(budget.take(0) for _ in range(2_000)) == 1_000
    assert sum(budget.take(50) for _ in range(20)) == 5
    # Setting the clock back adds no tokens, and the same interval is not credited twice.
    assert not budget.take(10)
    assert sum(budget.take(60) for _ in range(20)) == 1
    for _ in range(10):
        budget.firsts += 1
    assert sum(budget.take(60) for _ in range(20)) == 1
    assert sum(budget.take(10_000_000) for _ in range(2_000)) == 1_000


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        ({"backoff_ms": 0}, "backoff_ms"),
        ({"attempt_timeout_ms": 1.5}, "attempt_timeout_ms"),
        ({"backoff_ms_max": True}, "_max"),
        ({"attempts_max": -1}, "attempts_max"),
        ({"attempts_max": 1.0}, "attempts_max"),
    ],
)
def test_a_wrong_retry_policy_is_refused_with_a_message(
    wrong: dict[str, object], told: str
) -> None:
    with pytest.raises(ValueError, match=told):
        RetryPolicy(**wrong)  # type: ignore[arg-type]
    RetryPolicy(attempt_timeout_ms=1, backoff_ms=1, backoff_ms_max=1, attempts_max=0)


def test_delays_are_random_below_a_limit_that_doubles() -> None:
    policy = RetryPolicy(attempt_timeout_ms=11, backoff_ms=5, backoff_ms_max=17, attempts_max=2)
    drawn = [{policy.delay_ms(attempt, f"{n}") for n in range(500)} for attempt in (1, 2, 3, 4, 90)]
    assert drawn == [set(range(1, top + 1)) for top in (5, 10, 17, 17, 17)]
    assert {policy.postponed_ms(n, "salt") for n in range(500)} == set(range(6, 17))
    assert len({policy.postponed_ms(1, f"{n}") for n in range(500)}) == 11
    assert [policy.exhausted(attempt) for attempt in (1, 2, 3)] == [False, True, True]
    assert not RetryPolicy().exhausted(10**9)


def test_new_transactions_run_the_highest_version() -> None:
    one = saga()
    two = saga(version=2)
    other = Saga(name="other", input=Input, steps=[step("a")])
    assert newest([two, one, other]) == {"sample": two, "other": other}
    assert newest([one, two]) == {"sample": two}


def test_any_exception_in_a_validator_counts_as_invalid_input() -> None:
    class Odd(Input):
        def __init__(self, **data: object) -> None:
            super().__init__(**data)

        @classmethod
        @override
        def model_validate(cls, *_: object, **__: object) -> Input:  # type: ignore[override]
            raise ZeroDivisionError

    bench = CoreBench(Saga(name="sample", input=Odd, steps=[step("a")]))
    effects = bench.submit()
    (lookup,) = effects.lookups
    (outcome,) = outcomes(bench.core.loaded(lookup, None, NOW_MS))
    assert outcome.code == "E_INVALID_INPUT"
    assert "ZeroDivisionError" in outcome.message


@pytest.mark.parametrize(
    ("key", "wrong"), [(7, "got int"), ("", "got 0"), ("é" * 129, "got 258"), ("\ud800", "UTF-8")]
)
def test_a_wrong_key_is_refused_with_a_message(key: object, wrong: str) -> None:
    assert wrong in (check_key(key) or "")
    assert check_key("é" * 128) is None


def test_the_retry_delay_grows_with_the_number_of_open_transactions() -> None:
    assert [admission.retry_after_ms(count) for count in (0, 50, 51, 1_000)] == [10, 10, 10, 200]


def test_rejections_say_what_to_do() -> None:
    rejected = rejection(CALLER, ErrorCode.OVERLOADED, "full", 30, "A")
    assert rejected.number == 1
    assert rejected.status == OutcomeStatus.REJECTED
    assert rejected.code == "E_OVERLOADED"
    assert rejected.message == "full"
    assert rejected.service == "A"
    assert rejected.retry_after_ms == 30
    call = CoreCall()
    effects = call.begin(0, 0)
    call.reject_disk_full(CALLER)
    assert answers(effects) == [(1, "REJECTED", "E_DISK_FULL")]
    assert "same key" in outcomes(effects)[0].message


def test_the_transition_table_has_the_expected_entries() -> None:
    preparing, committing, committed, aborting, aborted = TransactionState
    assert {
        (preparing, StateEvent.COMMIT_DURABLE): committing,
        (preparing, StateEvent.ABORT_DURABLE): aborting,
        (committing, StateEvent.COMMIT_DURABLE): committing,
        (committing, StateEvent.ALL_ACKNOWLEDGED): committed,
        (aborting, StateEvent.ABORT_DURABLE): aborting,
        (aborting, StateEvent.ALL_ACKNOWLEDGED): aborted,
    } == TRANSITIONS


def test_fingerprints_are_short_and_differ_by_saga_and_input() -> None:
    assert len(fingerprint_of("sample", b"x")) == 16
    assert (
        len(
            {
                fingerprint_of(name, payload)
                for name in ("a", "b", "long" * 9)
                for payload in (b"x", b"y")
            }
        )
        == 6
    )


def test_effects_of_two_calls_are_joined() -> None:
    one = Effects()
    two = Effects()
    record = Decided("t", Decision.ABORT, 1)
    lookup = Lookup(None, "k", "")  # type: ignore[arg-type]
    for effects in (one, two):
        effects.records.append(record)
        effects.fenced.add(len(two.records))
        effects.lookups.append(lookup)
        effects.log_events.append(LogEvent("retry", "DEBUG", "t"))
        effects.outcomes.append((CALLER, retry_message(CALLER)))
        effects.commands["A"].append(effects)  # type: ignore[arg-type]
    two.commands["B"].append(two)  # type: ignore[arg-type]
    two.commands["B"].append(one)  # type: ignore[arg-type]
    one.include(two)
    assert one.records == [record, record]
    assert len(one.log_events) == 2
    assert len(one.outcomes) == 2
    assert one.fenced == {0, 1}
    assert one.lookups == [lookup, lookup]
    assert {service: len(queue) for service, queue in one.commands.items()} == {"A": 2, "B": 2}
