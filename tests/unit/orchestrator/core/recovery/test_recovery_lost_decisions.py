"""After a failover that may have lost its decision, only an operator decides a transaction."""

from __future__ import annotations

import pytest

from raytx.definitions.definition import encode_plain
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.core.policy.failures import FAULT_ATTEMPTS
from raytx.wire.messages import ActKind, ActRequest, Status
from raytx.wire.records import Decision, Parked
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    CoreBench,
    answers,
    codes,
    commands,
    saga,
    sent,
    step,
    stored_transaction,
)

ID = stored_transaction().begun.transaction
PARKED = ("Parked", "E_FAILOVER")
UNPARKED = ("Parked", "")
HOUR_MS = 3_600_000


def recovered(**stored) -> CoreBench:
    """A shard that has taken over an undecided transaction whose step `a` calls a provider."""
    adopted = [stored_transaction(**{"predates_loss": True} | stored)]
    return CoreBench(saga(step("a"), step("b", "a")), adopted, external={("A", "a")})


def act(bench: CoreBench, kind: ActKind) -> Effects:
    request = ActRequest(2, kind, ID, who="operator", reason="checked", at_ms=bench.now_ms)
    return bench.stored(bench.core.act(ReplyTo("operator", 2), request, bench.now_ms))


def vote(bench: CoreBench, effects: Effects) -> Effects:
    (prepare,) = commands(effects)
    return bench.reply(prepare, Status.YES, result=encode_plain({}))


@pytest.mark.parametrize("recoveries", [0, 99])
def test_a_possibly_decided_transaction_stays_parked_past_its_deadline(recoveries: int) -> None:
    bench = recovered(recoveries=recoveries)
    assert codes(bench.adopted) == [PARKED]
    assert sent(bench.adopted) == []
    for effects in (
        bench.stored(bench.adopted),
        bench.tick(HOUR_MS),
        bench.core.cancel(CALLER, "q1", "", bench.now_ms),
    ):
        assert codes(effects) == []
        assert sent(effects) == []
        assert answers(effects) == []


def test_a_perform_counts_as_an_external_step() -> None:
    mailing = saga(step("a"), step("mail", after_commit=True))
    assert codes(CoreBench(mailing, [stored_transaction(predates_loss=True)]).adopted) == [PARKED]


def test_unaffected_transactions_continue() -> None:
    internal = CoreBench(saga(), [stored_transaction(predates_loss=True)])
    for bench in (internal, recovered(predates_loss=False)):
        assert codes(bench.adopted) == []
        assert sent(bench.adopted) == [("a", "PREPARE", 1)]
    decided = recovered(decision=Decision.COMMIT).adopted
    assert codes(decided) == []
    assert sent(decided) == [("a", "COMMIT", 1), ("b", "COMMIT", 1)]


def test_the_stored_mark_alone_keeps_a_transaction_parked() -> None:
    bench = recovered(
        predates_loss=False, parked=[Parked(ID, step="", code="E_FAILOVER", message="why", at_ms=1)]
    )
    assert sent(bench.adopted) == []
    assert codes(bench.tick(HOUR_MS)) == []
    assert sent(act(bench, ActKind.RETRY)) == [("a", "PREPARE", 1)]


def test_an_operator_can_let_a_parked_transaction_commit_after_its_deadline() -> None:
    bench = recovered()
    bench.core.cancel(CALLER, "q1", "", bench.now_ms)
    bench.tick(HOUR_MS)
    resumed = act(bench, ActKind.RETRY)
    assert codes(resumed) == [UNPARKED]
    assert answers(resumed) == [(2, "ACTED", "")]
    assert codes(bench.tick(1)) == []
    committed = bench.stored(vote(bench, vote(bench, resumed)))
    assert answers(bench.acknowledged(committed)) == [(1, "COMMITTED", "")]
    assert sent(committed) == [("a", "COMMIT", 1), ("b", "COMMIT", 1)]


@pytest.mark.parametrize("was_retried", [False, True])
def test_an_operator_can_cancel_the_parked_transaction(was_retried: bool) -> None:
    bench = recovered()
    if was_retried:
        act(bench, ActKind.RETRY)
    cancelled = act(bench, ActKind.CANCEL)
    unparked = [] if was_retried else [UNPARKED]
    assert codes(cancelled) == [*unparked, ("Decided", "E_CANCELLED")]
    aborted = bench.stored(cancelled)
    assert answers(bench.acknowledged(aborted)) == [(2, "ABORTED", "E_CANCELLED")]
    assert sorted(sent(aborted)) == [("a", "ROLLBACK", 1), ("b", "ROLLBACK", 1)]


@pytest.mark.parametrize("cause", ["SOLD_OUT", "E_TIMEOUT"])
def test_a_retry_that_cannot_commit_is_parked_again_instead_of_aborted(cause: str) -> None:
    bench = recovered()
    (second,) = commands(vote(bench, act(bench, ActKind.RETRY)))
    failed = bench.tick(HOUR_MS) if cause == "E_TIMEOUT" else bench.reply(second, Status.NO, cause)
    assert codes(failed) == [PARKED]
    assert sent(failed) == []
    assert cause in failed.records[0].message
    assert codes(bench.reply(second, Status.YES)) == []
    assert codes(bench.tick(HOUR_MS)) == []

    again = vote(bench, vote(bench, act(bench, ActKind.RETRY)))
    assert [record.decision for record in again.records] == [Decision.COMMIT]


def test_a_cancelled_transaction_stays_parked_while_its_saga_is_not_deployed() -> None:
    # Nothing can be rolled back yet. Unless it stays parked, the transaction would hold back the
    # watermark.
    cancelled = act(recovered(version=2), ActKind.CANCEL)
    assert codes(cancelled) == [UNPARKED, ("Parked", "E_UNKNOWN_SAGA"), ("Decided", "E_CANCELLED")]


def test_a_retry_whose_handler_keeps_raising_is_parked_again_before_its_deadline() -> None:
    bench = recovered()
    effects = act(bench, ActKind.RETRY)
    for _ in range(FAULT_ATTEMPTS):
        while not commands(effects):
            effects = bench.tick(bench.core.next_due_ms - bench.now_ms)
        effects = bench.reply(commands(effects)[0], Status.ERROR, code="E_SERVICE_ERROR")
    assert codes(effects) == [PARKED]
