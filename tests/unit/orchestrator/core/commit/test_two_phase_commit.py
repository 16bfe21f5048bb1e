"""One transaction with stale, transient, missing, negative and duplicate replies."""

from __future__ import annotations

import pytest

from raytx.definitions.definition import RollbackOrder, encode_plain
from raytx.errors import InvariantViolation
from raytx.retry import RetryPolicy
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Kind, Status
from raytx.wire.records import Decided, Decision
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    NOW_MS,
    CoreBench,
    answers,
    codes,
    commands,
    outcomes,
    saga,
    sent,
    step,
    stored_transaction,
)

ONCE = RetryPolicy(attempt_timeout_ms=100, attempts_max=1)
PATIENT = RetryPolicy(attempt_timeout_ms=100, backoff_ms=10, backoff_ms_max=400, attempts_max=2)
REVERSED = RollbackOrder.REVERSED


def _boom(_: object) -> str:
    raise RuntimeError("boom")


def test_a_cancel_before_the_begun_record_is_durable_aborts_without_sending_a_step() -> None:
    bench = CoreBench()
    begun = bench.submit()
    bench.core.cancel(CALLER._replace(number=2), "k", "", NOW_MS)
    aborted = bench.stored(begun)
    assert sent(aborted) == []
    assert codes(aborted) == [("Decided", "E_CANCELLED")]
    assert answers(aborted) == []
    ended = bench.stored(aborted)
    assert sent(ended) == []
    assert codes(ended) == [("Ended", "")]
    assert answers(ended) == [(1, "ABORTED", "E_CANCELLED"), (2, "ABORTED", "E_CANCELLED")]
    assert bench.core.open_count == 0


def test_a_cancel_changes_nothing_while_a_decision_is_on_its_way() -> None:
    bench = CoreBench(apply_wait_ms=0)
    (prepare,) = commands(bench.begun())
    deciding = bench.reply(prepare, Status.YES)
    assert not bench.core.cancel(CALLER._replace(number=2), "k", "", NOW_MS).records
    assert not bench.tick(60_000).records
    commit = bench.stored(deciding)
    assert sent(commit) == [("a", "COMMIT", 1)]
    assert answers(commit) == [(1, "COMMITTED", ""), (2, "COMMITTED", "")]
    late = bench.core.cancel(CALLER._replace(number=3), "k", "", bench.now_ms)
    assert answers(late) == [(3, "COMMITTED", "")]


def test_a_stored_decision_is_applied_once_and_a_conflicting_decision_is_an_error() -> None:
    bench = CoreBench(saga(step("a"), step("b")))
    (first, second) = commands(bench.begun())
    bench.reply(first, Status.YES)
    deciding = bench.reply(second, Status.YES)
    assert len(commands(bench.stored(deciding))) == 2
    again = bench.stored(deciding)
    assert again.records == []
    assert again.commands == {}
    assert again.outcomes == []
    (decided,) = deciding.records
    other = AppendResult(AppendStatus.STORED, Decided(decided.transaction, Decision.ABORT, 1))
    with pytest.raises(InvariantViolation, match="two different decisions"):
        bench.core.appended([(decided, other)], NOW_MS)


def test_the_stored_decision_wins_over_the_proposed_one() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    (decided,) = bench.reply(prepare, Status.YES).records
    stored = Decided(
        decided.transaction,
        Decision.ABORT,
        at_ms=5,
        code="E_TIMEOUT",
        message="",
        service="A",
        step="a",
        attempts=3,
    )
    effects = bench.core.appended([(decided, AppendResult(AppendStatus.STORED, stored))], NOW_MS)
    assert sent(effects) == [("a", "ROLLBACK", 1)]
    (outcome,) = outcomes(bench.acknowledged(effects))
    assert outcome.status.name == "ABORTED"
    assert outcome.code == "E_TIMEOUT"
    assert outcome.service == "A"
    assert outcome.step == "a"
    assert outcome.attempts == 3


def test_a_reply_for_an_unknown_step_is_logged_and_changes_nothing() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    effects = bench.reply(prepare, Status.YES, step="z")
    (notice,) = effects.log_events
    assert notice.event == "unknown_step"
    assert notice.step == "z"
    assert effects.records == []


def test_a_deadline_error_names_the_step_that_did_not_answer() -> None:
    bench = CoreBench(saga(step("a"), step("b", "a")))
    (prepare,) = commands(bench.begun(duration_ms=5_000))
    bench.reply(prepare, Status.YES)
    assert not bench.tick(4_999).records
    effects = bench.tick(21)
    (decided,) = effects.records
    assert decided.code == "E_TIMEOUT"
    assert decided.service == "B"
    assert decided.step == "b"
    assert decided.attempts == 2
    assert decided.at_ms == bench.now_ms
    assert "within 5000 ms while step 'b' waited for B" in decided.message
    assert not effects.commands
    assert bench.core.next_due_ms is None or not bench.tick(60_000).commands


def test_a_deadline_error_gives_a_failing_service_as_the_reason() -> None:
    bench = CoreBench(saga(step("a"), step("b")))
    (_, failing) = commands(bench.begun(duration_ms=5_000))
    bench.reply(failing, Status.ERROR, "E_SERVICE_ERROR", message="boom")
    (decided,) = bench.tick(5_000).records
    assert decided.code == "E_SERVICE_UNAVAILABLE"
    assert decided.step == "b"
    assert "last: E_SERVICE_ERROR: boom" in decided.message


def test_not_yet_does_not_count_as_a_failure() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun(duration_ms=5_000))
    bench.reply(prepare, Status.ERROR, "E_SERVICE_ERROR")
    (again,) = commands(bench.tick(100))
    assert again.attempt == 2
    effects = bench.reply(again, Status.NOT_YET)
    assert [n.event for n in effects.log_events] == ["retry"]
    assert codes(bench.tick(5_000)) == [("Decided", "E_TIMEOUT")]


def test_not_yet_may_say_how_long_to_wait() -> None:
    bench = CoreBench(saga(step("a"), step("b", after_commit=True)))
    (prepare,) = commands(bench.begun(duration_ms=60_000))
    bench.reply(prepare, Status.NOT_YET, retry_after_ms=9_000)
    assert not commands(bench.tick(8_999))
    (again,) = commands(bench.tick(1))
    _, perform = commands(bench.stored(bench.reply(again, Status.YES)))
    bench.reply(perform, Status.NOT_YET, retry_after_ms=9_000)
    assert not [one for one in commands(bench.tick(8_999)) if one.step == "b"]
    assert [one for one in commands(bench.tick(1)) if one.step == "b"]


def test_attempts_of_a_prepare_can_be_limited() -> None:
    silent = CoreBench(saga(step("a", prepare_retry=ONCE), step("b", prepare_retry=ONCE)))
    silent.begun()
    effects = silent.tick(120)
    # There is one decision, whichever of the two steps was examined first.
    (decided,) = effects.records
    assert decided.code == "E_SERVICE_UNAVAILABLE"
    assert decided.step == "a"
    assert decided.attempts == 1
    assert effects.commands == {}
    failing = CoreBench(saga(step("a", prepare_retry=ONCE)))
    (prepare,) = commands(failing.begun())
    assert codes(failing.reply(prepare, Status.ERROR, "E_X")) == [
        ("Decided", "E_SERVICE_UNAVAILABLE")
    ]
    waiting = CoreBench(saga(step("a", prepare_retry=ONCE)))
    (prepare,) = commands(waiting.begun())
    # `NotYet` is not a failure, so it does not count against the attempt limit.
    assert not waiting.reply(prepare, Status.NOT_YET).records
    for attempt in (2, 3):
        effects = waiting.tick(5_000)
        assert sent(effects) == [("a", "PREPARE", attempt)]
        assert effects.log_events == []
        assert [record.event for record in effects.records] == (["waiting"] if attempt == 2 else [])
        (prepare,) = commands(effects)
        assert not waiting.reply(prepare, Status.NOT_YET).records


@pytest.mark.parametrize("status", [Status.NOT_YET, Status.ERROR])
def test_only_an_attempt_without_an_answer_counts_as_timed_out(status: Status) -> None:
    bench = CoreBench(
        saga(step("a", finish_retry=PATIENT)), [stored_transaction(1, Decision.COMMIT)]
    )
    (commit,) = commands(bench.adopted)
    bench.reply(commit, status)
    answered = bench.tick(50)
    assert sent(answered) == [("a", "COMMIT", 2)]
    assert [n.event for n in answered.log_events] == []
    silent = bench.tick(1_000)
    assert [n.event for n in silent.log_events] == ["parked", "attempt_timeout"]


def test_a_transient_answer_counts_for_the_current_attempt_only() -> None:
    bench = CoreBench()
    (first,) = commands(bench.begun())
    late = bench.tick(1_020)
    assert [(n.event, n.step, n.service, n.attempt) for n in late.log_events] == [
        ("attempt_timeout", "a", "A", 1)
    ]
    (second,) = commands(late)
    assert second.kind == Kind.PREPARE
    assert second.attempt == 2
    assert second.request == first.request
    assert not bench.reply(first, Status.ERROR, "E_SERVICE_ERROR").log_events
    # A vote counts regardless of which attempt it answers.
    assert bench.reply(first, Status.YES).records


def test_repeated_votes_are_ignored() -> None:
    bench = CoreBench(saga(step("a"), step("b")))
    (first, _) = commands(bench.begun())
    bench.reply(first, Status.YES)
    assert not bench.reply(first, Status.NO, "LATE").records
    assert not bench.reply(first, Status.YES).records


@pytest.mark.parametrize("status", [Status.NO, Status.VIOLATION])
def test_a_refusal_aborts_with_its_code_and_rolls_back_all_sent_steps(status: Status) -> None:
    bench = CoreBench(saga(step("a"), step("b"), step("c", "b")))
    (_, prepare) = commands(bench.begun())
    effects = bench.reply(prepare, status, "OUT_OF_STOCK", message="none left")
    (decided,) = effects.records
    assert decided.code == "OUT_OF_STOCK"
    assert decided.message == "none left"
    assert decided.step == "b"
    assert decided.service == "B"
    assert sent(bench.stored(effects)) == [("a", "ROLLBACK", 1), ("b", "ROLLBACK", 1)]


def test_a_refusal_without_a_code_is_a_violation() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    assert codes(bench.reply(prepare, Status.NO)) == [("Decided", "E_VIOLATION")]


def test_after_a_fenced_reply_the_shard_only_asks_who_owns_the_partition() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    partition = int(prepare.transaction[12:14], 16)
    effects = bench.reply(prepare, Status.FENCED)
    assert effects.fenced == {partition}
    assert effects.records == []
    assert effects.commands == {}
    (commit,) = commands(bench.stored(bench.reply(prepare, Status.YES)))
    effects = bench.reply(commit, Status.FENCED)
    assert effects.fenced == {partition}
    assert effects.records == []
    assert effects.commands == {}
    assert codes(bench.reply(commit, Status.ACK)) == [("Ended", "")]


def test_after_a_transient_answer_the_next_attempt_is_delayed() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    bench.reply(prepare, Status.ERROR, "E_SERVICE_ERROR")
    assert not bench.tick(0).commands
    assert bench.core.next_due_ms is not None
    assert NOW_MS < bench.core.next_due_ms <= NOW_MS + 60
    (again,) = commands(bench.tick(60))
    (commit,) = commands(bench.stored(bench.reply(again, Status.YES)))
    bench.reply(commit, Status.ERROR, "E_SERVICE_ERROR")
    assert not bench.tick(0).commands
    assert sent(bench.tick(60)) == [("a", "COMMIT", 2)]


def test_retries_to_a_silent_service_are_limited() -> None:
    bench = CoreBench(
        saga(
            step("a", prepare_retry=RetryPolicy(attempt_timeout_ms=1), finish_retry=RetryPolicy())
        ),
        open_max=5_000,
    )
    for number in range(1_300):
        bench.begun(number=number, key=f"k{number}", duration_ms=100_000)
    repeated = commands(bench.tick(20))
    # The budget is the initial tokens, plus those earned from 1,020 ms and from the new
    # transactions.
    assert 1_000 <= len(repeated) <= 1_102
    assert {(c.kind, c.attempt) for c in repeated} == {(Kind.PREPARE, 2)}
    assert all(len(commands(bench.tick(20))) <= 2 for _ in range(3))
    # The budget refills at 100 retries per second.
    assert 93 <= len(commands(bench.tick(940))) <= 95


def test_a_commit_without_retry_budget_is_postponed() -> None:
    bench = CoreBench(
        saga(step("a", finish_retry=RetryPolicy(attempt_timeout_ms=400))), open_max=5_000
    )
    for number in range(1_100):
        bench.begun(number=number, key=f"k{number}")
    effects = bench.core.tick(bench.now_ms)
    assert not effects.commands
    decided = [
        r
        for n in range(1_100)
        for r in bench.core.cancel(CALLER._replace(number=n), f"k{n}", "", NOW_MS).records
    ]
    bench.answered(*[(record, AppendStatus.STORED) for record in decided])
    first = bench.tick(400)
    assert bench.core.next_due_ms is not None
    # The delay is at least half of the attempt timeout.
    assert bench.now_ms + 200 < bench.core.next_due_ms < bench.now_ms + 300
    assert 1_000 <= len(commands(first)) < 1_100
    assert {(c.kind, c.attempt) for c in commands(first)} == {(Kind.ROLLBACK, 2)}
    # The delay is at least half of the attempt timeout.
    assert not bench.tick(180).commands
    sooner = {c.transaction for c in commands(bench.tick(420))}
    assert sooner - {c.transaction for c in commands(first)}


def test_a_commit_is_resent_until_acknowledged_and_parked_if_never_answered() -> None:
    bench = CoreBench(saga(step("a", finish_retry=PATIENT)))
    (commit,) = commands(bench.committed())
    # The commit omits the request, because the ledger row has it.
    assert commit.request == b""
    (again,) = commands(bench.tick(120))
    assert again.kind == Kind.COMMIT
    assert again.attempt == 2
    assert again.request == b""
    parking = bench.tick(120)
    assert sent(parking) == [("a", "COMMIT", 3)]
    assert codes(parking) == [("Parked", "E_SERVICE_UNAVAILABLE")]
    assert "no answer after 2 attempts" in parking.records[0].message
    # A parked step is retried slowly.
    assert not bench.tick(380).commands
    slow = bench.tick(40)
    assert sent(slow) == [("a", "COMMIT", 4)]
    assert slow.records == []
    done = bench.reply(commit, Status.ACK)
    assert codes(done) == [("Parked", ""), ("Ended", "")]
    assert done.records[0].message == ""
    assert {record.at_ms for record in done.records} == {bench.now_ms}
    assert bench.core.open_count == 0


def test_a_commit_with_transient_errors_is_delayed_and_then_parked_with_their_code() -> None:
    bench = CoreBench(saga(step("a", finish_retry=PATIENT)))
    (commit,) = commands(bench.committed())
    effects = bench.reply(commit, Status.ERROR, "E_SERVICE_ERROR", message="boom")
    assert [n.event for n in effects.log_events] == ["retry"]
    assert effects.records == []
    (second,) = commands(bench.tick(40))
    # This reply belongs to an earlier attempt, so it is ignored.
    assert not bench.reply(commit, Status.ERROR, "E_SERVICE_ERROR").log_events
    parking = bench.reply(second, Status.ERROR, "E_OTHER", message="bang")
    assert [(r.code, r.message, r.step) for r in parking.records] == [("E_OTHER", "bang", "a")]
    assert not bench.tick(380).commands
    (third,) = commands(bench.tick(40))
    # The step is already parked.
    assert not bench.reply(third, Status.ERROR, "E_OTHER").records
    assert not bench.tick(380).commands
    assert sent(bench.tick(40)) == [("a", "COMMIT", 4)]


def test_a_silent_step_is_parked_with_the_code_of_its_last_answer() -> None:
    bench = CoreBench(saga(step("a", finish_retry=PATIENT)))
    (commit,) = commands(bench.committed())
    bench.reply(commit, Status.ERROR, "E_SERVICE_ERROR", message="boom")
    bench.tick(40)
    (record,) = bench.tick(120).records
    assert record.code == "E_SERVICE_ERROR"
    assert record.message == "boom"


def test_a_step_with_a_violation_is_parked_at_once_and_not_retried() -> None:
    bench = CoreBench()
    (commit,) = commands(bench.committed())
    effects = bench.reply(commit, Status.VIOLATION, "E_VIOLATION", message="met a row ROLLED_BACK")
    assert codes(effects) == [("Parked", "E_VIOLATION")]
    (notice,) = effects.log_events
    assert notice.event == "parked"
    assert notice.level == "ERROR"
    assert notice.service == "A"
    assert notice.step == "a"
    assert notice.attempt == 1
    assert notice.code == "E_VIOLATION"
    assert notice.message == "met a row ROLLED_BACK"
    assert not bench.reply(commit, Status.VIOLATION, "E_VIOLATION").records
    assert not bench.tick(3_600_000).commands


def test_duplicate_and_mismatched_acknowledgements_are_ignored() -> None:
    bench = CoreBench(saga(step("a"), step("b")))
    (first, second) = commands(bench.committed())
    assert not bench.reply(first, Status.ACK, kind=Kind.ROLLBACK).records
    assert not bench.reply(first, Status.ACK).records
    assert not bench.reply(first, Status.ACK).records
    assert codes(bench.reply(second, Status.ACK)) == [("Ended", "")]


def test_performs_wait_for_the_results_they_read_and_are_sent_once() -> None:
    builder = []
    tell = step(
        "t", "a", "b", after_commit=True, request=lambda c: builder.append(dict(c.results)) or {}
    )
    bench = CoreBench(saga(step("a"), step("b"), tell))
    effects = bench.committed()
    assert sent(effects) == [("a", "COMMIT", 1), ("b", "COMMIT", 1), ("t", "PERFORM", 1)]
    assert builder == [{"a": {"of": "a"}, "b": {"of": "b"}}]
    (first, second, perform) = commands(effects)
    assert perform.request == encode_plain({})
    assert not bench.reply(first, Status.ACK).commands
    assert not bench.reply(perform, Status.ACK).records
    assert codes(bench.reply(second, Status.ACK)) == [("Ended", "")]


def test_after_a_recovery_performs_wait_for_acknowledgements_with_the_results() -> None:
    tell = step(
        "t", "a", "b", after_commit=True, request=lambda c: [c.results["a"], c.results["b"]]
    )
    bench = CoreBench(saga(step("a"), step("b"), tell), [stored_transaction(1, Decision.COMMIT)])
    (first, second) = commands(bench.adopted)
    assert not bench.reply(first, Status.ACK, result=encode_plain(1)).commands
    (perform,) = commands(bench.reply(second, Status.ACK, result=encode_plain(2)))
    assert perform.kind == Kind.PERFORM
    assert perform.request == encode_plain([1, 2])
    assert perform.epoch == 2


def test_a_perform_is_retried_with_the_same_request_and_parked_if_refused() -> None:
    bench = CoreBench(saga(step("a"), step("t", "a", after_commit=True, finish_retry=PATIENT)))
    (commit, perform) = commands(bench.committed())
    (_, again) = commands(bench.tick(1_020))
    assert again.kind == Kind.PERFORM
    assert again.attempt == 2
    assert again.request == perform.request
    assert not bench.reply(commit, Status.ACK).records
    parking = bench.reply(again, Status.NO, "NO_ADDRESS", message="unknown")
    assert [(r.code, r.step) for r in parking.records] == [("NO_ADDRESS", "t")]
    assert not bench.tick(380).commands
    (slow,) = commands(bench.tick(40))
    assert slow.request == perform.request
    assert codes(bench.reply(slow, Status.ACK)) == [("Parked", ""), ("Ended", "")]


def test_a_perform_that_is_refused_is_parked_at_the_first_attempt() -> None:
    bench = CoreBench(saga(step("a"), step("t", "a", after_commit=True)))
    (_, perform) = commands(bench.committed())
    assert codes(bench.reply(perform, Status.NO, "NO_ADDRESS")) == [("Parked", "NO_ADDRESS")]


def test_a_perform_whose_builder_raises_is_parked_and_tried_again() -> None:
    tries = []

    def build(_: object) -> dict[str, int]:
        tries.append(1)
        return {} if len(tries) > 2 else _boom(_)  # type: ignore[return-value]

    bench = CoreBench(
        saga(step("a"), step("t", "a", after_commit=True, request=build, finish_retry=PATIENT))
    )
    effects = bench.committed()
    assert codes(effects) == [("Parked", "E_BUILDER_FAILED")]
    assert sent(effects) == [("a", "COMMIT", 1)]
    acked = bench.reply(commands(effects)[0], Status.ACK)
    assert acked.records == []
    assert acked.commands == {}
    assert len(tries) == 1
    assert not bench.tick(390).commands
    assert bench.tick(30).records == []
    assert len(tries) == 2
    (perform,) = commands(bench.tick(420))
    assert codes(bench.reply(perform, Status.ACK)) == [("Parked", ""), ("Ended", "")]


def test_a_reversed_rollback_goes_step_by_step_in_reverse_order() -> None:
    bench = CoreBench(
        saga(
            step("a"),
            step("b", "a"),
            step("c", "b"),
            step("t", "c", after_commit=True),
            rollback_order=REVERSED,
        )
    )
    (a,) = commands(bench.begun())
    (b,) = commands(bench.reply(a, Status.YES))
    (c,) = commands(bench.reply(b, Status.YES))
    (last,) = commands(bench.stored(bench.reply(c, Status.NO, "E_UNAVAILABLE")))
    assert last.step == "c"
    assert last.kind == Kind.ROLLBACK
    (middle,) = commands(bench.reply(last, Status.ACK))
    assert middle.step == "b"
    (first,) = commands(bench.reply(middle, Status.ACK))
    assert first.step == "a"
    assert codes(bench.reply(first, Status.ACK)) == [("Ended", "")]


def test_a_reversed_rollback_skips_steps_that_were_never_sent() -> None:
    bench = CoreBench(saga(step("a"), step("b", "a"), rollback_order=REVERSED))
    (a,) = commands(bench.begun())
    assert sent(bench.stored(bench.reply(a, Status.NO, "NO"))) == [("a", "ROLLBACK", 1)]
    recovered = CoreBench(
        saga(step("a"), step("b", "a"), rollback_order=REVERSED),
        [stored_transaction(1, Decision.ABORT)],
    )
    # Every prepare counts as sent after a recovery
    assert sent(recovered.adopted) == [("b", "ROLLBACK", 1)]


def test_a_parked_rollback_keeps_the_steps_before_it_waiting() -> None:
    bench = CoreBench(saga(step("a"), step("b", "a"), rollback_order=REVERSED))
    (a,) = commands(bench.begun())
    (b,) = commands(bench.reply(a, Status.YES))
    (rollback,) = commands(bench.stored(bench.reply(b, Status.NO, "E_UNAVAILABLE")))
    effects = bench.reply(rollback, Status.VIOLATION, "E_VIOLATION")
    assert sent(effects) == []
    assert [(one.step, one.kind.name) for one in effects.records] == [("b", "PARKED")]
    assert sent(bench.reply(rollback, Status.ACK)) == [("a", "ROLLBACK", 1)]


def test_a_step_that_its_handler_has_refused_delays_no_rollback() -> None:
    bench = CoreBench(saga(step("a"), step("b", "a"), rollback_order=REVERSED))
    (a,) = commands(bench.begun())
    (b,) = commands(bench.reply(a, Status.YES))
    effects = bench.stored(bench.reply(b, Status.NO, "SOLD"))
    assert sent(effects) == [("a", "ROLLBACK", 1), ("b", "ROLLBACK", 1)]


def test_a_parked_rollback_does_not_delay_parallel_rollbacks() -> None:
    bench = CoreBench(saga(step("a"), step("b")), [stored_transaction(1, Decision.ABORT)])
    (a, b) = commands(bench.adopted)
    effects = bench.reply(a, Status.VIOLATION, "E_VIOLATION")
    assert effects.commands == {}
    assert codes(effects) == [("Parked", "E_VIOLATION")]
    bench.reply(b, Status.ACK)
    assert bench.core.open_count == 1


def test_an_ended_transaction_is_reopened_to_fetch_its_results_without_new_records() -> None:
    bench = CoreBench(saga(step("a"), step("t", "a", after_commit=True)))
    (lookup,) = bench.core.lookup(CALLER, "q1", "", NOW_MS).lookups
    effects = bench.core.loaded(lookup, stored_transaction(1, Decision.COMMIT, ended=True), NOW_MS)
    assert sent(effects) == [("a", "COMMIT", 1)]
    assert effects.outcomes == []
    ack = bench.reply(commands(effects)[0], Status.ACK, result=encode_plain(7))
    assert answers(ack) == [(1, "COMMITTED", "")]
    assert ack.records == []
    assert ack.commands == {}
    assert [(r.step, r.result) for r in outcomes(ack)[0].results] == [("a", encode_plain(7))]
    assert bench.core.open_count == 0


def test_an_ended_transaction_is_not_parked_again() -> None:
    bench = CoreBench(saga(step("a")))
    (lookup,) = bench.core.lookup(CALLER, "q1", "", NOW_MS).lookups
    (commit,) = commands(
        bench.core.loaded(lookup, stored_transaction(1, Decision.COMMIT, ended=True), NOW_MS)
    )
    effects = bench.reply(commit, Status.VIOLATION, "E_VIOLATION")
    assert effects.records == []
    assert effects.log_events == []
