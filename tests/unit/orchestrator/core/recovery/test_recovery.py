"""Recovered transactions: suspects and their trials, marks, outdated inputs, and callers."""

from __future__ import annotations

import msgspec
import pytest

from raytx.definitions.definition import Definition, encode_plain
from raytx.orchestrator.core.effects import Effects, Lookup, Subscriber
from raytx.orchestrator.core.recovery.quarantine import TRIAL_MS
from raytx.orchestrator.core.recovery.recovery import (
    CHUNK_MAX,
    INTERVAL_MS,
    PendingRecovery,
    RecoveryQueue,
)
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import AppendStatus
from raytx.wire.messages import Inquiry, Kind, Status
from raytx.wire.records import Decision, Parked, Resolved, StoredTransaction
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    NOW_MS,
    CoreBench,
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


def asked(
    bench: CoreBench,
    stored: StoredTransaction | None,
    *,
    cancel: bool = False,
    fingerprint: bytes | None = None,
):
    """A caller asks for a transaction that is not open here, and the log has it."""
    subscriber = Subscriber(CALLER, fingerprint, cancel=cancel)
    return bench.core.loaded(Lookup(subscriber, "q1", ""), stored, NOW_MS)


def test_a_caller_of_another_shards_transaction_is_asked_to_retry() -> None:
    bench = CoreBench()
    bench.core.drop_partitions([5], NOW_MS)
    assert answers(asked(bench, stored_transaction(1))) == [(1, "RETRY", "E_NOT_READY")]
    # Any shard can report the outcome of an ended transaction.
    assert answers(asked(bench, stored_transaction(1, Decision.ABORT, ended=True))) == [
        (1, "ABORTED", "E_TIMEOUT")
    ]
    assert bench.core.open_count == 0


def test_a_caller_with_a_different_input_is_refused() -> None:
    bench = CoreBench()
    for stored in (stored_transaction(1), stored_transaction(1, Decision.ABORT, ended=True)):
        assert answers(asked(bench, stored, fingerprint=b"y")) == [
            (1, "REJECTED", "E_KEY_CONFLICT")
        ]


def test_a_transaction_that_is_open_in_the_log_is_resumed_when_a_caller_asks() -> None:
    bench = CoreBench(apply_wait_ms=0)
    effects = asked(bench, stored_transaction(1))
    assert sent(effects) == [("a", "PREPARE", 1)]
    assert answers(bench.stored(bench.reply(commands(effects)[0], Status.YES))) == [
        (1, "COMMITTED", "")
    ]
    again = asked(bench, stored_transaction(1))
    assert again.commands == {}
    assert again.outcomes == [(CALLER, outcomes(again)[0])]


def test_a_cancel_of_a_transaction_from_the_log_proposes_abort_at_once() -> None:
    bench = CoreBench()
    effects = asked(bench, stored_transaction(1), cancel=True)
    assert codes(effects) == [("Decided", "E_CANCELLED")]


def test_a_cancel_of_a_queued_transaction_applies_when_it_is_resumed() -> None:
    bench = CoreBench(adopted=[stored_transaction(n) for n in range(1, CHUNK_MAX + 2)])
    last = stored_transaction(CHUNK_MAX + 1).begun.transaction
    assert last not in {c.transaction for c in commands(bench.adopted)}
    assert not bench.core.cancel(CALLER, "", last, NOW_MS).records
    effects = bench.tick(INTERVAL_MS)
    assert [r.transaction for r in effects.records] == [last]
    assert codes(effects) == [("Decided", "E_CANCELLED")]
    assert not commands(effects)


def test_a_cancel_takes_precedence_over_a_deadline_that_passed_meanwhile() -> None:
    bench = CoreBench(adopted=[stored_transaction(n) for n in range(1, CHUNK_MAX + 2)])
    last = stored_transaction(CHUNK_MAX + 1).begun.transaction
    bench.core.cancel(CALLER, "", last, NOW_MS)
    assert [r.code for r in bench.tick(100_000).records if r.transaction == last] == ["E_CANCELLED"]


def test_recovered_transactions_are_resumed_in_chunks() -> None:
    bench = CoreBench(adopted=[stored_transaction(n) for n in range(1, 2 * CHUNK_MAX + 2)])
    assert len(commands(bench.adopted)) == CHUNK_MAX
    assert bench.core.next_due_ms == NOW_MS + INTERVAL_MS
    assert not bench.tick(0).commands
    assert len(commands(bench.tick(INTERVAL_MS))) == CHUNK_MAX
    assert len(commands(bench.tick(INTERVAL_MS))) == 1


def test_a_caller_that_asks_twice_gets_one_answer() -> None:
    bench = CoreBench(adopted=[stored_transaction(1, Decision.COMMIT)])
    for _ in range(2):
        bench.core.lookup(CALLER, "q1", "", NOW_MS)
    assert answers(bench.reply(commands(bench.adopted)[0], Status.ACK)) == [(1, "COMMITTED", "")]


def test_an_undecided_transaction_past_its_deadline_is_aborted() -> None:
    late = stored_transaction(1)
    late = msgspec.structs.replace(
        late, begun=msgspec.structs.replace(late.begun, deadline_ms=NOW_MS)
    )
    bench = CoreBench(adopted=[late])
    (decided,) = bench.adopted.records
    assert decided.code == "E_TIMEOUT"
    assert decided.decision == Decision.ABORT
    assert sent(bench.adopted) == []
    assert "found after a restart" in decided.message
    assert sent(bench.stored(bench.adopted)) == [("a", "ROLLBACK", 1)]


def test_a_recovered_deadline_is_capped_at_the_transactions_full_duration() -> None:
    far = stored_transaction(1)
    far = msgspec.structs.replace(
        far, begun=msgspec.structs.replace(far.begun, deadline_ms=NOW_MS + 10**9)
    )
    bench = CoreBench(adopted=[far])
    assert not bench.tick(29_999).records
    assert codes(bench.tick(20)) == [("Decided", "E_TIMEOUT")]
    near = msgspec.structs.replace(
        far, begun=msgspec.structs.replace(far.begun, deadline_ms=NOW_MS + 400)
    )
    bench = CoreBench(adopted=[near])
    assert not bench.tick(399).records
    assert codes(bench.tick(20)) == [("Decided", "E_TIMEOUT")]


def test_an_input_that_no_longer_validates_aborts_only_undecided_transactions() -> None:
    bad = encode_plain({"amount": "much"})
    bench = CoreBench(
        adopted=[
            stored_transaction(1, input=bad),
            stored_transaction(2, Decision.COMMIT, input=bad),
        ]
    )
    assert codes(bench.adopted) == [("Decided", "E_INVALID_INPUT")]
    (commit,) = commands(bench.adopted)
    assert commit.transaction == stored_transaction(2).begun.transaction
    assert commit.kind == Kind.COMMIT


def test_a_quarantined_commit_is_finished_and_its_performs_are_parked() -> None:
    def never(_: object) -> None:
        raise AssertionError("user code runs")

    tell = step("t", "a", after_commit=True, request=never)
    mark = Parked(
        stored_transaction(1).begun.transaction, step="", code="E_QUARANTINED", message="", at_ms=1
    )
    bench = CoreBench(
        saga(step("a"), tell),
        [stored_transaction(1, Decision.COMMIT, parked=[mark], input=b"\xc1")],
    )
    (commit,) = commands(bench.adopted)
    effects = bench.reply(commit, Status.ACK, result=encode_plain(1))
    assert [(r.step, r.code) for r in effects.records] == [("t", "E_QUARANTINED")]
    assert sent(effects) == []
    assert answers(bench.core.lookup(CALLER, "q1", "", NOW_MS)) == [(1, "COMMITTED", "")]
    assert not bench.tick(3_600_000).commands
    assert bench.core.open_count == 1


def test_a_parked_step_stays_parked_after_a_recovery_until_it_is_acknowledged() -> None:
    mark = Parked(stored_transaction(1).begun.transaction, "a", "E_VIOLATION", message="", at_ms=1)
    gone = Parked(stored_transaction(1).begun.transaction, "zz", "E_VIOLATION", message="", at_ms=1)
    bench = CoreBench(adopted=[stored_transaction(1, Decision.COMMIT, parked=[mark, gone])])
    (commit,) = commands(bench.adopted)
    assert not bench.reply(commit, Status.VIOLATION, "E_VIOLATION").records
    assert codes(bench.reply(commit, Status.ACK)) == [("Parked", ""), ("Ended", "")]


def suspects(*numbers: int, **more) -> CoreBench:
    return CoreBench(
        adopted=[stored_transaction(n, recoveries=2, **more) for n in numbers], quarantine_after=2
    )


def test_no_transaction_is_a_suspect_below_the_recovery_limit() -> None:
    assert sent(
        CoreBench(adopted=[stored_transaction(1, recoveries=1)], quarantine_after=2).adopted
    ) == [("a", "PREPARE", 1)]
    assert codes(suspects(1).adopted) == [("Parked", "E_SUSPECT")]


def test_a_trial_ends_with_the_decision() -> None:
    bench = suspects(1, 2)
    (prepare,) = commands(bench.stored(bench.adopted))
    assert not bench.tick(TRIAL_MS - 100).records
    deciding = bench.reply(prepare, Status.YES)
    assert not bench.tick(20).records
    bench.stored(deciding)
    effects = bench.tick(20)
    assert [(r.transaction, r.code) for r in effects.records] == [
        (stored_transaction(1).begun.transaction, ""),
        (stored_transaction(2).begun.transaction, "E_SUSPECT"),
    ]
    assert {record.at_ms for record in effects.records} == {bench.now_ms}
    # The next trial does not begin until its mark is durable.
    assert not bench.tick(20).records


@pytest.mark.parametrize(
    ("decision", "kind"), [(Decision.ABORT, "ROLLBACK"), (Decision.COMMIT, "COMMIT")]
)
def test_a_suspect_that_needs_no_user_code_is_finished_without_a_trial(
    decision, kind, monkeypatch
) -> None:
    """Hundreds of transactions may have waited for a provider across several restarts."""
    monkeypatch.delattr(Definition, "decode_input")
    effects = suspects(1, 2, 3, decision=decision).adopted
    assert sent(effects) == [("a", kind, 1)] * 3
    assert effects.records == []


def committed_suspects(count: int) -> CoreBench:
    return CoreBench(
        saga(step("a"), step("t", "a", after_commit=True)),
        [stored_transaction(n + 1, Decision.COMMIT, recoveries=2) for n in range(count)],
        quarantine_after=2,
    )


def test_only_the_performs_of_committed_suspects_wait_for_their_trials(monkeypatch) -> None:
    with monkeypatch.context() as no_user_code:
        no_user_code.delattr(Definition, "decode_input")
        bench = committed_suspects(3)
        assert sent(bench.adopted) == [("a", "COMMIT", 1)] * 3
        marks = Effects()
        for commit in commands(bench.adopted):
            marks.include(bench.reply(commit, Status.ACK, result=encode_plain(1)))
    assert codes(marks) == [("Parked", "E_SUSPECT")]
    assert sent(marks) == []
    # A trial waits neither for a timer nor for the service's answer.
    for _ in range(3):
        marked = marks.records[-1].transaction
        marks = bench.stored(marks)
        assert [(one.transaction, one.kind) for one in commands(marks)] == [(marked, Kind.PERFORM)]
    assert codes(marks) == [("Parked", "")]


def test_each_builder_of_a_suspect_runs_only_during_its_trial() -> None:
    bench = CoreBench(
        saga(step("a"), step("t", "a", after_commit=True), step("u", "t", after_commit=True)),
        [stored_transaction(1, Decision.COMMIT, recoveries=2)],
        quarantine_after=2,
    )
    effects = bench.adopted
    for name in "tu":
        assert not bench.tick(2 * TRIAL_MS).records
        marks = bench.reply(commands(effects)[0], Status.ACK, result=encode_plain(1))
        assert codes(marks) == [("Parked", "E_SUSPECT")]
        assert sent(marks) == []
        effects = bench.stored(marks)
        assert codes(effects) == [("Parked", "")]
        assert sent(effects) == [(name, "PERFORM", 1)]


def test_a_suspect_ignores_its_old_trial_mark_when_its_partition_is_taken_again() -> None:
    bench = suspects(1, 2)
    bench.stored(bench.adopted)
    bench.core.drop_partitions([5], NOW_MS)
    bench.core.take_partitions({5: 4}, [stored_transaction(2, Decision.COMMIT)], NOW_MS)
    assert not bench.tick(INTERVAL_MS).records


def test_a_trial_that_a_deploy_interrupted_is_repeated() -> None:
    (mark,) = suspects(1).adopted.records
    bench = CoreBench(adopted=[stored_transaction(1, recoveries=0, parked=[mark])])
    assert codes(bench.adopted) == [("Parked", ""), ("Parked", "E_SUSPECT")]
    assert sent(bench.stored(bench.adopted)) == [("a", "PREPARE", 1)]


def test_unrelated_marks_do_not_begin_a_trial() -> None:
    bench = suspects(1)
    (mark,) = bench.adopted.records
    for other in (
        msgspec.structs.replace(mark, code="E_VIOLATION"),
        msgspec.structs.replace(mark, transaction=stored_transaction(9).begun.transaction),
    ):
        assert not bench.answered((other, AppendStatus.STORED)).commands
    assert commands(bench.answered((mark, AppendStatus.STORED)))
    assert not bench.answered(
        (Parked("0" * 32, step="", code="E_SUSPECT", message="", at_ms=1), AppendStatus.STORED)
    ).commands


def test_suspects_that_moved_to_another_shard_are_skipped() -> None:
    bench = suspects(1, 2)
    (mark,) = bench.adopted.records
    bench.core.drop_partitions([5], NOW_MS)
    assert not bench.answered((mark, AppendStatus.STORED)).commands
    effects = bench.tick(TRIAL_MS + INTERVAL_MS)
    assert effects.records == []
    assert effects.commands == {}
    third = stored_transaction(3, recoveries=2)
    effects = bench.core.take_partitions({5: 3}, [third], bench.now_ms)
    assert [r.transaction for r in effects.records] == [third.begun.transaction]


def test_a_suspect_waits_for_its_trial_even_if_a_caller_asks_for_it() -> None:
    bench = CoreBench(quarantine_after=2)
    effects = asked(bench, stored_transaction(1, recoveries=2))
    assert codes(effects) == [("Parked", "E_SUSPECT")]
    assert effects.commands == {}
    assert sent(bench.stored(effects)) == [("a", "PREPARE", 1)]


def test_a_transaction_of_an_undeployed_version_is_parked() -> None:
    bench = CoreBench(
        adopted=[
            stored_transaction(1, Decision.COMMIT, version=9),
            stored_transaction(2, version=9),
        ]
    )
    assert codes(bench.adopted) == [("Parked", "E_UNKNOWN_SAGA")] * 2
    assert {r.step for r in bench.adopted.records} == {""}
    assert [n.level for n in bench.adopted.log_events] == ["ERROR", "ERROR", "INFO"]
    (command,), _ = bench.core.inquire([Inquiry(stored_transaction(1).begun.transaction, "a", 2)])
    assert command.kind is Kind.COMMIT


def test_a_resolved_step_is_not_repeated_after_its_saga_is_removed() -> None:
    identity = stored_transaction(1).begun.transaction
    by_hand = Resolved(identity, "a", Decision.COMMIT, "ann", "captured by hand", at_ms=5)
    stored = stored_transaction(1, Decision.COMMIT, version=9, resolved=[by_hand])
    commands, _ = CoreBench(adopted=[stored]).core.inquire(
        [Inquiry(identity, step, 2) for step in ("a", "b")]
    )
    assert [command.resolved for command in commands] == [True, False]


def test_a_transaction_of_an_undeployed_saga_gets_no_trial() -> None:
    assert codes(suspects(1, version=9).adopted) == [("Parked", "E_UNKNOWN_SAGA")]


def test_a_transaction_is_unparked_when_its_version_is_deployed_again() -> None:
    mark = Parked(
        stored_transaction(1).begun.transaction, step="", code="E_UNKNOWN_SAGA", message="", at_ms=1
    )
    bench = CoreBench(adopted=[stored_transaction(1, Decision.COMMIT, parked=[mark])])
    assert [(type(r).__name__, r.step, r.code) for r in bench.adopted.records] == [
        ("Parked", "", "")
    ]
    assert sent(bench.adopted) == [("a", "COMMIT", 1)]


def test_a_suspect_whose_version_is_deployed_again_keeps_the_mark_of_its_trial() -> None:
    mark = Parked(
        stored_transaction(1).begun.transaction, step="", code="E_UNKNOWN_SAGA", message="", at_ms=1
    )
    bench = CoreBench(
        adopted=[stored_transaction(1, recoveries=2, parked=[mark])], quarantine_after=2
    )
    assert codes(bench.adopted) == [("Parked", "E_SUSPECT")]
    assert codes(bench.stored(bench.adopted)) == []


def test_an_ended_commit_of_an_undeployed_saga_is_reported_without_results() -> None:
    bench = CoreBench()
    effects = asked(bench, stored_transaction(1, Decision.COMMIT, ended=True, version=9))
    assert answers(effects) == [(1, "COMMITTED", "")]
    assert outcomes(effects)[0].results == []
    assert bench.core.open_count == 0


def test_a_transaction_that_ended_meanwhile_is_not_resumed() -> None:
    queue = RecoveryQueue()
    held = [
        PendingRecovery(opened(stored_transaction(n).begun), stored_transaction(n)) for n in (1, 2)
    ]
    queue.add(held)
    assert [h.txn for h in queue.take(NOW_MS, lambda txn: txn is not held[0].txn)] == [held[1].txn]
    assert queue.next_ms is None


def test_the_recovered_event_has_the_number_of_transactions() -> None:
    bench = CoreBench(adopted=[stored_transaction(1), stored_transaction(2)])
    notice = bench.adopted.log_events[-1]
    assert notice.event == "recovered"
    assert notice.message == "1 partitions, 2 open transactions"
    assert {partition_of(c.transaction) for c in commands(bench.adopted)} == {5}
    assert {c.epoch for c in commands(bench.adopted)} == {2}


def test_a_resolution_of_a_step_that_no_longer_exists_is_ignored() -> None:
    resolved = Resolved(
        stored_transaction(1).begun.transaction, "gone", Decision.COMMIT, "ann", "why", at_ms=0
    )
    bench = CoreBench(adopted=[stored_transaction(1, Decision.COMMIT, resolved=[resolved])])
    assert sent(bench.adopted) == [("a", "COMMIT", 1)]
