"""A draining shard begins nothing new, and finishes and reports its open transactions."""

from __future__ import annotations

import pickle

import msgspec

from raytx.client.handle import from_message
from raytx.definitions.definition import encode_plain
from raytx.errors import RefusedForNowError
from raytx.orchestrator.core.effects import ReplyTo
from raytx.wire.messages import (
    Kind,
    OutcomeMessage,
    OutcomeStatus,
    Status,
    SubflowCall,
    SubmitRequest,
)
from raytx.wire.records import Decision
from unit.orchestrator.core.coordinator_bench import (
    CoreBench,
    answers,
    commands,
    outcomes,
    stored_transaction,
)


def draining(lease_ms: int = 1_000) -> CoreBench:
    bench = CoreBench()
    bench.core.drain_until_ms = bench.now_ms + lease_ms
    return bench


def test_a_new_submit_is_refused_unless_the_log_knows_its_key() -> None:
    bench = draining()
    effects = bench.submit(1, "new")
    assert effects.records == []
    assert effects.outcomes == []
    (lookup,) = effects.lookups
    (refusal,) = outcomes(bench.core.loaded(lookup, None, bench.now_ms))
    assert refusal.status == OutcomeStatus.REJECTED
    assert refusal.code == "E_DRAINING"
    assert refusal.retry_after_ms == 1_000


def test_a_repeated_submit_is_answered() -> None:
    bench = draining()
    (lookup,) = bench.submit(1, "q1").lookups
    stored = stored_transaction(1, Decision.ABORT, ended=True)
    begun = msgspec.structs.replace(stored.begun, fingerprint=lookup.subscriber.fingerprint)
    stored = msgspec.structs.replace(stored, begun=begun)
    assert answers(bench.core.loaded(lookup, stored, bench.now_ms)) == [(1, "ABORTED", "E_TIMEOUT")]


def test_open_transactions_finish_and_still_accept_repeated_submits() -> None:
    bench = CoreBench()
    prepared = bench.begun(key="k")
    bench.core.drain_until_ms = bench.now_ms + 1_000
    # The submit has joined the open transaction.
    assert bench.submit(2, "k").outcomes == []
    (prepare,) = commands(prepared)
    bench.stored(bench.reply(prepare, Status.YES))
    assert prepare.kind is Kind.PREPARE
    # The transaction is decided, and its commit is in flight.
    assert bench.core.open_count == 1


def test_a_drain_ends_when_its_lease_expires() -> None:
    bench = draining(lease_ms=500)
    assert bench.submit(1, "early").records == []
    bench.tick(500)
    assert len(bench.submit(2, "late").records) == 1


def test_the_client_raises_an_error_with_a_retry_delay() -> None:
    message = OutcomeMessage(
        number=1,
        transaction="",
        status=OutcomeStatus.REJECTED,
        results=[],
        code="E_DRAINING",
        message="about to stop",
        retry_after_ms=1_000,
    )
    outcome, error = from_message(message, "k")
    assert outcome is None
    assert isinstance(error, RefusedForNowError)
    copied = pickle.loads(pickle.dumps(error))
    assert copied.code == "E_DRAINING"
    assert copied.message == "about to stop"
    assert copied.retry_after_ms == 1_000


def test_the_child_of_a_subflow_is_admitted() -> None:
    bench = draining()
    call = SubflowCall("0" * 32, "open", is_undo=False, number=1)
    request = SubmitRequest(
        number=1, key="child", flow="sample", input=encode_plain({}), duration_ms=0, called_by=call
    )
    (record,) = bench.core.submit([(ReplyTo("subflow", 1), request)], bench.now_ms).records
    assert record.called_by.transaction == call.transaction
