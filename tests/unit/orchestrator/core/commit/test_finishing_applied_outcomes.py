"""An outcome is reported when the services have applied it, or says that they have not."""

from __future__ import annotations

import pytest

from raytx.orchestrator.core.effects import Effects, Lookup, ReplyTo, Subscriber
from raytx.wire.messages import Status
from raytx.wire.records import Decision, Parked, Resolved, StoredTransaction
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    CoreBench,
    commands,
    outcomes,
    saga,
    sent,
    step,
    stored_transaction,
)

ORDER = saga(step("a"), step("b"), step("mail", after_commit=True))
ID = stored_transaction().begun.transaction


def reported(effects: Effects) -> list[tuple[str, bool]]:
    return [(outcome.status.name, outcome.applied) for outcome in outcomes(effects)]


def looked_up(bench: CoreBench, stored: StoredTransaction) -> Effects:
    return bench.core.loaded(Lookup(Subscriber(CALLER, None), "", ID), stored, bench.now_ms)


def test_the_outcome_is_reported_after_the_last_commit_and_before_the_performs() -> None:
    bench = CoreBench(ORDER)
    decided = bench.committed()
    assert reported(decided) == []
    assert decided.urgent == {"A", "B"}
    a, b, _mail = commands(decided)
    assert reported(bench.reply(a, Status.ACK)) == []
    assert reported(bench.reply(a, Status.ACK)) == []
    assert reported(bench.reply(b, Status.ACK)) == [("COMMITTED", True)]


def test_a_perform_does_not_count_as_a_commit() -> None:
    bench = CoreBench(ORDER)
    a, _b, mail = commands(bench.committed())
    bench.reply(a, Status.ACK)
    assert reported(bench.reply(mail, Status.ACK)) == []


def test_an_abort_is_reported_when_the_steps_that_were_sent_are_rolled_back() -> None:
    bench = CoreBench(saga(step("a"), step("b", "a")))
    (prepare,) = commands(bench.begun())
    aborted = bench.stored(bench.reply(prepare, Status.NO, "SOLD_OUT"))
    assert reported(aborted) == []
    assert sent(aborted) == [("a", "ROLLBACK", 1)]
    assert reported(bench.acknowledged(aborted)) == [("ABORTED", True)]


def test_a_lookup_reports_applied_later_if_the_wait_for_the_ledgers_timed_out() -> None:
    bench = CoreBench(ORDER, apply_wait_ms=300)
    a, b, _mail = commands(bench.committed())
    assert bench.core.next_due_ms == bench.now_ms + 300
    assert reported(bench.tick(299)) == []
    assert reported(bench.tick(1)) == [("COMMITTED", False)]
    bench.reply(a, Status.ACK)
    assert reported(bench.submit(2)) == [("COMMITTED", False)]
    bench.reply(b, Status.ACK)
    assert reported(bench.core.lookup(CALLER, "k", "", bench.now_ms)) == [("COMMITTED", True)]


def test_the_wait_for_the_ledgers_outlasts_the_retries_of_a_commit() -> None:
    bench = CoreBench(apply_wait_ms=2_500)
    bench.committed()
    assert [reported(bench.tick(ms)) for ms in (1_000, 1_000, 480, 20)] == [
        *([], [], []),
        [("COMMITTED", False)],
    ]


def test_a_parked_commit_ends_the_callers_wait_but_a_parked_perform_does_not() -> None:
    bench = CoreBench(ORDER)
    a, _b, mail = commands(bench.committed())
    assert reported(bench.reply(mail, Status.NO, "NO_ADDRESS")) == []
    assert reported(bench.reply(a, Status.VIOLATION)) == [("COMMITTED", False)]


def test_without_an_apply_wait_the_outcome_is_reported_at_the_decision() -> None:
    decided = CoreBench(ORDER, apply_wait_ms=0).committed()
    assert reported(decided) == [("COMMITTED", False)]
    assert decided.urgent == set()


def test_commits_are_deferred_while_no_caller_waits() -> None:
    bench = CoreBench(ORDER, [stored_transaction(1, Decision.COMMIT)])
    assert len(commands(bench.adopted)) == 3
    assert bench.adopted.urgent == set()


@pytest.mark.parametrize("decision", list(Decision))
def test_a_recovered_decision_is_applied_before_it_is_reported(decision: Decision) -> None:
    bench = CoreBench(ORDER, [stored_transaction(1, decision)])
    assert reported(bench.core.lookup(ReplyTo("client", 2), "q1", "", bench.now_ms)) == []
    assert [applied for _, applied in reported(bench.acknowledged(bench.adopted))] == [True]


def test_a_rollback_that_was_parked_before_a_restart_is_not_awaited() -> None:
    parked = [Parked(ID, "a", "E_VIOLATION", message="", at_ms=1)]
    bench = CoreBench(ORDER, [stored_transaction(1, Decision.ABORT, parked=parked)])
    assert reported(bench.core.lookup(CALLER, "q1", "", bench.now_ms)) == [("ABORTED", False)]


@pytest.mark.parametrize("decision", list(Decision))
@pytest.mark.parametrize("is_resolved", [False, True])
def test_an_ended_transaction_counts_as_applied_once_all_ledgers_agree(
    decision: Decision, is_resolved: bool
) -> None:
    bench = CoreBench(ORDER)
    resolved = [Resolved(ID, "a", decision, "operator", reason="", at_ms=1)] if is_resolved else []
    effects = looked_up(bench, stored_transaction(1, decision, ended=True, resolved=resolved))
    for command in commands(effects):
        if not command.resolved:
            effects.include(bench.reply(command, Status.ACK))
    assert [applied for _, applied in reported(effects)] == [not is_resolved]


def test_a_decision_whose_saga_is_not_deployed_is_not_applied() -> None:
    stored = stored_transaction(1, Decision.ABORT, version=7)
    assert reported(looked_up(CoreBench(ORDER), stored)) == [("ABORTED", False)]


def test_a_key_that_was_cancelled_before_its_submit_has_nothing_to_apply() -> None:
    bench = CoreBench()
    cancelled = bench.stored(bench.core.cancel(CALLER, "k", "", bench.now_ms))
    assert reported(cancelled) == [("ABORTED", True)]
