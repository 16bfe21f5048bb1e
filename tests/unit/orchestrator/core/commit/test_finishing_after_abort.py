"""Steps that are performed after an abort, and lookups that end when a transaction is durable."""

from __future__ import annotations

from datetime import timedelta

import pytest
from msgspec.structs import asdict

from raytx.definitions.definition import Context, decode_plain, encode_plain
from raytx.orchestrator.core.effects import Lookup, ReplyTo, Subscriber
from raytx.wire.ids import fingerprint_of
from raytx.wire.messages import ActKind, ActRequest, Status, Until
from raytx.wire.records import Decision, Resolved
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    CoreBench,
    Input,
    answers,
    codes,
    commands,
    outcomes,
    saga,
    sent,
    step,
    stored_transaction,
)

OTHER = ReplyTo("client", 2)


def apology(context: Context[Input]) -> dict[str, object]:
    return {"amount": context.input.amount, "results": context.results} | asdict(context.abort)


ORDER = saga(
    step("a"),
    step("b"),
    step("mail", after_commit=True),
    step("sorry", after_abort=True, request=apology),
)


def test_after_abort_runs_after_the_rollbacks_and_does_not_delay_the_outcome() -> None:
    bench = CoreBench(ORDER)
    a, b = commands(bench.begun(data={"amount": 7}))
    bench.reply(a, Status.YES, result=encode_plain(1))
    undo_a, undo_b = commands(bench.stored(bench.reply(b, Status.NO, "FULL", message="no room")))
    assert sent(bench.reply(undo_a, Status.ACK)) == []
    rolled_back = bench.reply(undo_b, Status.ACK)
    assert answers(rolled_back) == [(1, "ABORTED", "FULL")]
    assert rolled_back.records == []
    assert sent(rolled_back) == [("sorry", "PERFORM", 1)]
    assert decode_plain(commands(rolled_back)[0].request) == {
        "amount": 7,
        "results": {},
        "code": "FULL",
        "message": "no room",
        "service": "B",
        "step": "b",
    }
    assert codes(bench.acknowledged(rolled_back)) == [("Ended", "")]


def test_a_commit_never_runs_after_abort_steps() -> None:
    bench = CoreBench(ORDER)
    committed = bench.committed()
    assert [name for name, _, _ in sent(committed)] == ["a", "b", "mail"]
    assert codes(bench.acknowledged(committed)) == [("Ended", "")]


def test_a_parked_rollback_does_not_delay_after_abort_steps() -> None:
    bench = CoreBench(ORDER)
    a, _ = commands(bench.begun())
    undo_a, undo_b = commands(bench.stored(bench.reply(a, Status.NO, "FULL")))
    bench.reply(undo_a, Status.ACK)
    assert sent(bench.reply(undo_b, Status.VIOLATION)) == [("sorry", "PERFORM", 1)]


def test_after_abort_runs_even_if_no_step_was_sent() -> None:
    bench = CoreBench(ORDER)
    submitted = bench.submit()
    bench.core.cancel(OTHER, "k", "", bench.now_ms)
    assert sent(bench.stored(bench.stored(submitted))) == [("sorry", "PERFORM", 1)]


@pytest.mark.parametrize("decision", [None, Decision.ABORT])
def test_a_recovered_abort_runs_after_abort_with_the_stored_input(
    decision: Decision | None,
) -> None:
    bench = CoreBench(ORDER)
    bench.now_ms = 100_000
    stored = stored_transaction(1, decision, input=encode_plain({"amount": 3}))
    effects = bench.core.take_partitions({5: 2}, [stored], bench.now_ms)
    (perform,) = commands(bench.acknowledged(effects if decision else bench.stored(effects)))
    assert decode_plain(perform.request).items() >= {"amount": 3, "code": "E_TIMEOUT"}.items()


def test_a_failing_after_abort_step_is_parked_and_can_be_resolved_permanently() -> None:
    definition = saga(step("a"), step("sorry", after_abort=True, request=lambda _: 1 / 0))
    bench = CoreBench(definition, [stored_transaction(1, Decision.ABORT)])
    assert codes(bench.acknowledged(bench.adopted)) == [("Parked", "E_BUILDER_FAILED")]
    identity = stored_transaction().begun.transaction
    request = ActRequest(
        number=1,
        kind=ActKind.RESOLVE,
        transaction=identity,
        who="operator",
        reason="",
        at_ms=1,
        step="sorry",
    )
    resolving = bench.core.act(CALLER, request, bench.now_ms)
    assert codes(bench.stored(resolving)) == [("Ended", "")]

    (resolved,) = resolving.records
    assert resolved == Resolved(
        identity, "sorry", Decision.ABORT, "operator", reason="", at_ms=1, awaited=False
    )
    again = CoreBench(definition, [stored_transaction(1, Decision.ABORT, resolved=[resolved])])
    assert codes(again.acknowledged(again.adopted)) == [("Ended", "")]


def test_a_deadline_may_be_a_timedelta() -> None:
    assert saga(deadline_ms=timedelta(minutes=2)).deadline_ms == 120_000
    assert saga(deadline_ms=timedelta(microseconds=1)).deadline_ms == 1


def test_a_lookup_for_acceptance_is_answered_once_the_begun_record_is_durable() -> None:
    bench = CoreBench()
    mine = fingerprint_of("sample", encode_plain({}))
    submitted = bench.submit()
    for number, fingerprint in ((2, mine), (3, b"another")):
        asked = bench.core.lookup(
            ReplyTo("client", number), "k", "", 0, fingerprint=fingerprint, until=Until.ACCEPTED
        )
        assert answers(asked) == []
    begun = bench.stored(submitted)
    assert answers(begun) == [(2, "ACCEPTED", ""), (3, "REJECTED", "E_KEY_CONFLICT")]
    assert outcomes(begun)[0].transaction == submitted.records[0].transaction
    decided = bench.applied(bench.reply(commands(begun)[0], Status.YES))
    assert answers(decided) == [(1, "COMMITTED", "")]


def test_checking_the_acceptance_of_an_ended_transaction_contacts_no_service() -> None:
    bench = CoreBench()
    lookup = Lookup(Subscriber(CALLER, None, until_accepted=True), "q1", "")
    effects = bench.core.loaded(lookup, stored_transaction(1, Decision.COMMIT, ended=True), 0)
    assert answers(effects) == [(1, "ACCEPTED", "")]
    assert sent(effects) == []
