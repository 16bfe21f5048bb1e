"""Operator actions are recorded before they are applied, and never contradict the decision."""

from __future__ import annotations

import msgspec
import pytest

from raytx.definitions.definition import RollbackOrder, encode_plain
from raytx.errors import ErrorCode
from raytx.retry import RetryPolicy
from raytx.wire.log_messages import AppendStatus, Pause, Pauses
from raytx.wire.messages import ActKind, Kind, Status
from raytx.wire.records import Act, Decision, Resolved
from unit.orchestrator.core.coordinator_bench import (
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
from unit.orchestrator.core.operator_requests import act

IMPATIENT = RetryPolicy(backoff_ms=10, backoff_ms_max=10, attempts_max=1)


def parked(*steps: str, decision: Decision = Decision.ABORT) -> tuple[CoreBench, str]:
    """A core with a recovered transaction of one or two steps, with the given steps parked."""
    bench = CoreBench(
        saga(step("a", finish_retry=IMPATIENT), step("b", finish_retry=IMPATIENT)),
        [stored_transaction(1, decision)],
    )
    kind = Kind.ROLLBACK if decision is Decision.ABORT else Kind.COMMIT
    for command in commands(bench.adopted):
        assert command.kind is kind
        if command.step in steps:
            bench.stored(bench.reply(command, Status.ERROR, "E_BROKEN"))
        else:
            bench.stored(bench.reply(command, Status.ACK))
    return bench, stored_transaction(1).begun.transaction


def test_an_operator_action_is_durable_before_it_takes_effect() -> None:
    bench, txn = parked("a")
    asked = act(bench, ActKind.RETRY, txn)
    assert asked.records == [Act(txn, ActKind.RETRY, "ann", "why", NOW_MS)]
    assert commands(asked) == []
    assert asked.outcomes == []
    done = bench.stored(asked)
    assert sent(done) == [("a", "ROLLBACK", 2)]
    assert answers(done) == [(9, "ACTED", "")]
    assert outcomes(done)[0].attempts == 1


def test_a_retried_step_stays_parked_until_it_succeeds() -> None:
    bench, txn = parked("a")
    (again,) = commands(bench.stored(act(bench, ActKind.RETRY, txn)))
    # The step is already parked, so no new record is written.
    assert bench.reply(again, Status.ERROR, "E_BROKEN").records == []
    (once_more,) = commands(bench.stored(act(bench, ActKind.RETRY, txn, reason="fixed")))
    assert codes(bench.reply(once_more, Status.ACK)) == [("Parked", ""), ("Ended", "")]


def test_a_step_parked_for_a_violation_is_retried_once_per_operator_request() -> None:
    bench = CoreBench(saga(step("a")), [stored_transaction(1, Decision.COMMIT)])
    (commit,) = commands(bench.adopted)
    bench.stored(bench.reply(commit, Status.VIOLATION))
    assert bench.tick(60_000).commands == {}
    assert sent(bench.stored(act(bench, ActKind.RETRY, commit.transaction))) == [("a", "COMMIT", 2)]


def test_a_retry_by_an_operator_does_not_use_up_attempts() -> None:
    bench = CoreBench(saga(step("a", prepare_retry=RetryPolicy(attempts_max=1))))
    (prepare,) = commands(bench.begun())
    assert sent(bench.stored(act(bench, ActKind.RETRY, prepare.transaction))) == [
        ("a", "PREPARE", 2)
    ]


def test_a_cancel_gets_the_decision_that_the_log_stored() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    proposed = bench.stored(act(bench, ActKind.CANCEL, prepare.transaction))
    assert codes(proposed) == [("Decided", ErrorCode.CANCELLED)]
    assert (9, "ABORTED", "E_CANCELLED") in answers(bench.applied(proposed))


def test_the_cancel_of_an_aborted_transaction_is_answered_once_it_is_remembered() -> None:
    bench, txn = parked("a")
    effects = act(bench, ActKind.CANCEL, txn)
    assert [record.kind for record in effects.records] == [ActKind.LATE_CANCEL]
    assert answers(effects) == []
    assert answers(bench.stored(effects)) == [(9, "ABORTED", "E_TIMEOUT")]


@pytest.mark.parametrize(
    ("decision", "kind"), [(Decision.ABORT, "ROLLBACK"), (Decision.COMMIT, "COMMIT")]
)
def test_a_resolved_step_counts_as_acknowledged_but_is_resent_until_confirmed(
    decision: Decision, kind: str
) -> None:
    bench, txn = parked("a", decision=decision)
    asked = act(bench, ActKind.RESOLVE, txn, "a")
    assert asked.records == [Resolved(txn, "a", decision, "ann", "why", NOW_MS)]
    done = bench.stored(asked)
    assert codes(done) == [("Ended", "")]
    assert answers(done) == [(9, "ACTED", "")]
    bench.stored(done)
    # The transaction has ended, but the core still keeps it.
    assert bench.core.open_count == 0
    repeated = bench.tick(5_000)
    assert sent(repeated) == [("a", kind, 2)]
    assert repeated.records == []
    (command,) = commands(repeated)
    # The ledger now agrees with the resolution.
    assert codes(bench.reply(command, Status.ACK)) == [("Parked", "")]
    assert bench.tick(60_000).commands == {}


def test_a_transaction_with_a_resolved_step_waits_for_its_other_steps() -> None:
    bench, txn = parked("a", "b")
    assert codes(bench.stored(act(bench, ActKind.RESOLVE, txn, "a"))) == []
    assert codes(bench.stored(act(bench, ActKind.RESOLVE, txn, "b"))) == [("Ended", "")]


def test_a_resolution_survives_a_restart() -> None:
    before = stored_transaction(1, Decision.ABORT)
    txn = before.begun.transaction
    resolved = Resolved(txn, "a", Decision.ABORT, "ann", "why", at_ms=0)
    bench = CoreBench(
        saga(step("a", finish_retry=IMPATIENT), step("b")),
        [stored_transaction(1, Decision.ABORT, resolved=[resolved])],
    )
    first, second = commands(bench.adopted)
    # A resolved step is never parked again.
    assert bench.reply(first, Status.ERROR, "E_BROKEN").records == []
    assert codes(bench.reply(second, Status.ACK)) == [("Ended", "")]
    (again,) = commands(bench.tick(5_000))
    assert codes(bench.reply(again, Status.ACK)) == [("Parked", "")]


def test_an_ended_transaction_is_recovered_until_the_ledger_confirms_its_resolution() -> None:
    resolved = Resolved(
        stored_transaction(1).begun.transaction, "a", Decision.COMMIT, "ann", "why", at_ms=0
    )
    bench = CoreBench(
        saga(step("a"), step("n", after_commit=True)),
        [stored_transaction(1, Decision.COMMIT, ended=True, resolved=[resolved])],
    )
    # Only the commit is resent, and no step is performed again.
    (commit,) = commands(bench.adopted)
    assert codes(bench.reply(commit, Status.ACK)) == [("Parked", "")]
    assert bench.core.open_count == 0


def test_an_acknowledgement_may_come_before_the_resolution_is_durable() -> None:
    bench, txn = parked("a")
    (again,) = commands(bench.tick(5_000))
    asked = act(bench, ActKind.RESOLVE, txn, "a")
    assert codes(bench.reply(again, Status.ACK)) == [("Parked", ""), ("Ended", "")]
    late = bench.stored(asked)
    assert late.records == []
    # The caller receives the outcome of the transaction.
    assert [lookup.transaction for lookup in late.lookups] == [txn]


def test_a_perform_that_was_resolved_is_not_repeated() -> None:
    definition = saga(step("a"), step("n", "a", after_commit=True, finish_retry=IMPATIENT))
    bench = CoreBench(definition, [stored_transaction(1, Decision.COMMIT)])
    (commit,) = commands(bench.adopted)
    (perform,) = commands(bench.reply(commit, Status.ACK))
    bench.stored(bench.reply(perform, Status.NO, "NOBODY"))
    asked = act(bench, ActKind.RESOLVE, commit.transaction, "n")
    assert asked.records[0].awaited is False
    assert codes(bench.stored(asked)) == [("Ended", "")]
    assert bench.core.open_count == 0


def test_a_perform_whose_results_stay_unknown_is_parked_and_can_be_resolved() -> None:
    definition = saga(step("a", finish_retry=IMPATIENT), step("n", "a", after_commit=True))
    bench = CoreBench(definition, [stored_transaction(1, Decision.COMMIT)])
    (commit,) = commands(bench.adopted)
    bench.stored(bench.reply(commit, Status.ERROR, "E_BROKEN"))
    waits = bench.stored(act(bench, ActKind.RESOLVE, commit.transaction, "a"))
    assert codes(waits) == [("Parked", ErrorCode.SERVICE_UNAVAILABLE)]
    bench.stored(waits)
    # The missing result is not invented. A retry asks the service again.
    assert sent(bench.stored(act(bench, ActKind.RETRY, commit.transaction))) == [("a", "COMMIT", 2)]
    assert codes(bench.stored(act(bench, ActKind.RESOLVE, commit.transaction, "n"))) == [
        ("Ended", "")
    ]


def test_a_perform_that_reads_a_resolved_step_is_sent_once_that_step_answers() -> None:
    definition = saga(step("a", finish_retry=IMPATIENT), step("n", "a", after_commit=True))
    bench = CoreBench(definition, [stored_transaction(1, Decision.COMMIT)])
    (commit,) = commands(bench.adopted)
    bench.stored(bench.reply(commit, Status.ERROR, "E_BROKEN"))
    bench.stored(bench.stored(act(bench, ActKind.RESOLVE, commit.transaction, "a")))
    late = bench.reply(commit, Status.ACK, result=b"\x80")
    assert codes(late) == [("Parked", "")]
    (perform,) = commands(late)
    assert codes(bench.reply(perform, Status.ACK)) == [("Parked", ""), ("Ended", "")]


def test_a_step_of_an_undecided_transaction_cannot_be_resolved() -> None:
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    effects = act(bench, ActKind.RESOLVE, prepare.transaction, "a")
    assert effects.records == []
    assert answers(effects) == [(9, "REJECTED", ErrorCode.NOT_RESOLVABLE)]
    assert "cancel" in outcomes(effects)[0].message


def test_a_step_that_is_not_parked_cannot_be_resolved() -> None:
    bench, txn = parked("a")
    assert answers(act(bench, ActKind.RESOLVE, txn, "b")) == [
        (9, "REJECTED", ErrorCode.NOT_RESOLVABLE)
    ]
    assert answers(act(bench, ActKind.RESOLVE, txn, "zoo")) == [
        (9, "REJECTED", ErrorCode.INVALID_INPUT)
    ]


def test_a_resolution_that_the_log_refuses_is_refused() -> None:
    bench, txn = parked("a")
    asked = act(bench, ActKind.RESOLVE, txn, "a")
    assert answers(bench.answered((asked.records[0], AppendStatus.REFUSED))) == [
        (9, "REJECTED", ErrorCode.NOT_RESOLVABLE)
    ]
    assert bench.core.open_count == 1


def test_a_second_resolution_changes_nothing() -> None:
    bench, txn = parked("a", "b")
    bench.stored(act(bench, ActKind.RESOLVE, txn, "a"))
    again = act(bench, ActKind.RESOLVE, txn, "a", who="bob")
    assert again.records == []
    assert answers(again) == [(9, "ACTED", "")]


@pytest.mark.parametrize("fenced", [True, False])
def test_a_shard_that_lost_the_partition_asks_the_operator_to_retry(fenced: bool) -> None:
    bench, txn = parked("a")
    asked = act(bench, ActKind.RETRY, txn)
    effects = (
        bench.answered((asked.records[0], AppendStatus.FENCED))
        if fenced
        else bench.core.drop_partitions([5], bench.now_ms)
    )
    assert answers(effects) == [(9, "RETRY", ErrorCode.NOT_READY)]


def test_an_action_on_a_transaction_that_is_not_open_triggers_a_log_lookup() -> None:
    effects = act(CoreBench(), ActKind.RETRY, stored_transaction(7).begun.transaction)
    assert [lookup.transaction for lookup in effects.lookups] == [
        stored_transaction(7).begun.transaction
    ]


@pytest.mark.parametrize(("who", "reason"), [("", "why"), ("x" * 257, "why"), ("ann", "x" * 1_001)])
def test_the_author_and_reason_of_an_action_are_limited_in_length(who: str, reason: str) -> None:
    bench, txn = parked("a")
    assert answers(act(bench, ActKind.RETRY, txn, who=who, reason=reason)) == [
        (9, "REJECTED", ErrorCode.INVALID_INPUT)
    ]


def test_a_reversed_rollback_does_not_wait_for_a_resolved_step() -> None:
    definition = saga(
        step("a"), step("b", "a", finish_retry=IMPATIENT), rollback_order=RollbackOrder.REVERSED
    )
    bench = CoreBench(definition, [stored_transaction(1, Decision.ABORT)])
    (rollback,) = commands(bench.adopted)
    told_off = bench.reply(rollback, Status.ERROR, "E_BROKEN")
    bench.stored(told_off)
    assert commands(told_off) == []
    (other,) = commands(bench.stored(act(bench, ActKind.RESOLVE, rollback.transaction, "b")))
    assert codes(bench.reply(other, Status.ACK)) == [("Ended", "")]


def pause(*paused: tuple[str, str], version: int = 1) -> Pauses:
    return Pauses(
        version,
        [Pause(flow_name, service, "ann", "repairs", at_ms=0) for flow_name, service in paused],
    )


@pytest.mark.parametrize("paused", [("sample", ""), ("", "A")])
def test_a_pause_refuses_new_submits_and_answers_repeated_ones(paused: tuple[str, str]) -> None:
    bench = CoreBench(saga(step("a")))
    running = bench.begun(key="old")
    bench.core.pause(pause(paused), NOW_MS)
    # Only the log knows whether this submit is a duplicate.
    (lookup,) = bench.submit(2, "new").lookups
    refused = lookup.default
    assert refused is not None
    assert refused.code == ErrorCode.PAUSED
    assert refused.retry_after_ms > 0
    assert "ann" in refused.message
    # This submit joins the open transaction.
    assert bench.submit(3, "old").lookups == []
    # Open transactions continue.
    assert codes(bench.reply(commands(running)[0], Status.YES)) == [("Decided", "")]
    bench.core.pause(Pauses(2, []), NOW_MS)
    assert bench.core.pauses.version == 2
    assert codes(bench.submit(4, "new")) == [("Begun", "")]


def test_a_pause_of_another_saga_or_service_changes_nothing() -> None:
    bench = CoreBench()
    bench.core.pause(pause(("other", ""), ("", "OTHER")), NOW_MS)
    assert codes(bench.submit()) == [("Begun", "")]


def test_an_outdated_list_of_pauses_is_ignored() -> None:
    bench = CoreBench()
    bench.core.pause(Pauses(2, []), NOW_MS)
    bench.core.pause(pause(("sample", "")), NOW_MS)
    assert codes(bench.submit()) == [("Begun", "")]


def test_a_paused_service_gets_commits_and_rollbacks_only() -> None:
    bench = CoreBench(saga(step("a"), step("b", "a"), step("n", after_commit=True)))
    (first,) = commands(bench.begun())
    bench.core.pause(pause(("", "B")), NOW_MS)
    # The prepare for B would come next, but it is not sent.
    assert sent(bench.reply(first, Status.YES)) == []
    assert sent(bench.tick(1_000)) == []
    bench.core.pause(Pauses(2, []), bench.now_ms)
    (second,) = commands(bench.tick(1_000))
    assert second.step == "b"
    assert second.attempt == 1
    bench.core.pause(pause(("", "B"), ("", "N"), version=3), bench.now_ms)
    decided = bench.reply(second, Status.YES)
    assert sorted(sent(bench.stored(decided))) == [("a", "COMMIT", 1), ("b", "COMMIT", 1)]
    bench.core.pause(Pauses(4, []), bench.now_ms)
    assert ("n", "PERFORM", 1) in sent(bench.tick(1_000))


def test_an_abort_caused_by_a_pause_names_the_pause() -> None:
    bench = CoreBench(saga(step("a"), step("b", "a")))
    (first,) = commands(bench.begun(duration_ms=5_000))
    bench.core.pause(pause(("", "B")), NOW_MS)
    bench.reply(first, Status.YES)
    effects = bench.tick(6_000)
    assert codes(effects) == [("Decided", ErrorCode.SERVICE_UNAVAILABLE)]
    assert "paused" in effects.records[0].message


def test_parked_transactions_do_not_block_new_transactions() -> None:
    bench = CoreBench(
        saga(step("a", finish_retry=IMPATIENT)),
        [stored_transaction(n, Decision.COMMIT) for n in range(1, 11)],
        open_max=10,
    )
    assert bench.submit(key="too much").records == []
    for command in commands(bench.adopted):
        bench.stored(bench.reply(command, Status.ERROR, "E_BROKEN"))
    # Ten parked transactions count as one open transaction.
    assert [len(bench.submit(number=n, key=f"n{n}").records) for n in range(10)] == [1] * 9 + [0]
    assert bench.core.open_count == 19


def test_a_parked_transaction_that_resumes_counts_as_open_again() -> None:
    bench = CoreBench(
        saga(step("a", finish_retry=IMPATIENT), step("n", "a", after_commit=True)),
        [stored_transaction(1, Decision.COMMIT)],
        open_max=1,
    )
    bench.stored(bench.reply(commands(bench.adopted)[0], Status.ERROR, "E_BROKEN"))
    (again,) = commands(bench.tick(5_000))
    # The acknowledgement lets the dependent steps be sent.
    bench.reply(again, Status.ACK, result=encode_plain({}))
    assert bench.submit(key="too much").records == []


def test_an_ended_transaction_that_waits_for_a_ledger_does_not_count_as_open() -> None:
    held = [stored_transaction(n, Decision.ABORT, ended=True) for n in range(1, 11)]
    held = [
        msgspec.structs.replace(
            one,
            resolved=[Resolved(one.begun.transaction, "a", Decision.ABORT, "ann", "why", at_ms=0)],
        )
        for one in held
    ]
    bench = CoreBench(saga(step("a", finish_retry=IMPATIENT)), held, open_max=10)
    assert bench.core.open_count == 0
    assert [type(r).__name__ for r in bench.submit().records] == ["Begun"]


def test_a_perform_is_not_sent_without_the_results_it_reads() -> None:
    bench = CoreBench(
        saga(
            step("a"),
            step("n", after_commit=True, finish_retry=IMPATIENT),
            step("m", "n", after_commit=True),
        )
    )
    commit, perform = commands(bench.committed())
    bench.reply(commit, Status.ACK)
    bench.stored(bench.reply(perform, Status.NO, "E_NO"))
    resolved = bench.stored(act(bench, ActKind.RESOLVE, commit.transaction, "n"))
    assert sent(resolved) == []
    assert codes(resolved) == [("Parked", "E_SERVICE_UNAVAILABLE")]


@pytest.mark.parametrize(
    ("kind", "who", "said"),
    [
        (ActKind.RETRY, "", "who: must be text"),
        (ActKind.PAUSE, "ann", "kind: PAUSE is not an action on one transaction"),
    ],
)
def test_an_action_that_does_not_apply_to_a_transaction_is_refused(
    kind: ActKind, who: str, said: str
) -> None:
    bench, txn = parked("a")
    refused = act(bench, kind, txn, who=who)
    assert answers(refused) == [(9, "REJECTED", "E_INVALID_INPUT")]
    assert said in outcomes(refused)[0].message
    assert refused.records == []


def test_equal_requests_of_two_operators_are_both_answered() -> None:
    bench, txn = parked("a")
    first = act(bench, ActKind.RETRY, txn)
    second = act(bench, ActKind.RETRY, txn)
    assert len(first.records) == 1
    assert second.records == []
    assert answers(bench.stored(first)) == [(9, "ACTED", "")] * 2


def test_a_suspect_cannot_be_resolved_before_it_is_resumed() -> None:
    bench = CoreBench(adopted=[stored_transaction(1, recoveries=2)], quarantine_after=2)
    asked = act(bench, ActKind.RESOLVE, stored_transaction(1).begun.transaction, "a")
    assert answers(asked) == [(9, "RETRY", "E_NOT_READY")]


def test_a_resolution_after_the_acknowledgement_changes_nothing() -> None:
    bench, txn = parked("a", "b")
    again = [command for command in commands(bench.tick(5_000)) if command.step == "a"]
    asked = act(bench, ActKind.RESOLVE, txn, "a")
    bench.stored(bench.reply(again[0], Status.ACK))
    done = bench.stored(asked)
    assert codes(done) == []
    assert answers(done) == [(9, "ACTED", "")]
    # Step b is still parked, and step a is counted only once.
    assert bench.core.open_count == 1


def test_an_action_must_be_retried_if_the_begun_record_is_not_durable_yet() -> None:
    bench = CoreBench()
    (begun,) = bench.submit().records
    assert answers(act(bench, ActKind.CANCEL, begun.transaction)) == [(9, "RETRY", "E_NOT_READY")]
