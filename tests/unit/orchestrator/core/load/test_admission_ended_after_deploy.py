"""The key of an ended transaction returns its outcome, whatever has been deployed since."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from pydantic import BaseModel

from raytx import MissingResultsError
from raytx.client.handle import from_message
from raytx.definitions.definition import encode_plain
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.effects import Effects
from raytx.serve.documents import as_document
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Kind, Status
from raytx.wire.records import StoredTransaction, TransactionState
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    CoreBench,
    Input,
    commands,
    outcomes,
    saga,
    step,
)
from unit.serve.till import APP

RESULTS = {"a": {"of": "a"}, "b": {"of": "b"}}


class WithNote(Input):
    note: str = ""


def ended(**changed):
    """An ended transaction that committed steps a and b, as the log stores it."""
    bench = CoreBench(saga(step("a"), step("b"), step("mail", after_commit=True)))
    submitted = bench.submit(data=Input(amount=3))
    for prepare in commands(bench.stored(submitted)):
        voted = bench.reply(prepare, Status.YES)
    decided = replace(voted.records[0], **changed)
    return StoredTransaction(
        submitted.records[0], TransactionState.COMMITTED, decided, ended_ms=2_000
    )


def answer(bench, effects):
    """Answer commits as the ledgers would, and return the caller's outcome or error."""
    found = Effects()
    found.include(effects)
    for command in commands(effects):
        assert command.kind is Kind.COMMIT
        if command.step in RESULTS:
            result = encode_plain(RESULTS[command.step])
            found.include(bench.reply(command, Status.ACK, result=result))
        else:
            found.include(bench.reply(command, Status.VIOLATION, "E_VIOLATION"))
    assert found.records == []
    assert len(bench.core.epochs) == 256
    assert bench.core.open_count == 0
    (message,) = outcomes(found)
    outcome, error = from_message(message, "k")
    return outcome or error


def looked_up(bench, stored):
    (lookup,) = bench.core.lookup(CALLER, "k", "", bench.now_ms).lookups
    return answer(bench, bench.core.loaded(lookup, stored, bench.now_ms))


@pytest.mark.parametrize(
    "deployed",
    [
        saga(step("a"), step("b")),
        saga(step("a"), step("b"), step("added")),
        saga(step("a")),
        saga(step("a"), step("renamed")),
        saga(step("other"), version=2),
        Saga(name="another", input=Input, steps=[step("other")]),
    ],
    ids=["same", "step added", "step removed", "step renamed", "version retired", "saga removed"],
)
def test_a_commit_keeps_its_results(deployed):
    outcome = looked_up(CoreBench(deployed, services=["A", "B"]), ended())
    assert (outcome.committed, outcome.results_missing, outcome.results) == (True, False, RESULTS)


def test_the_result_of_a_removed_service_is_reported_as_missing():
    outcome = looked_up(CoreBench(saga(step("a"))), ended())
    assert (outcome.results_missing, outcome.results) == (True, {"a": RESULTS["a"]})
    assert as_document(outcome, "", APP, "", None).results_missing


def test_a_commit_of_an_earlier_release_does_not_wait_for_an_added_step():
    outcome = looked_up(CoreBench(saga(step("a"), step("b"), step("added"))), ended(outline=""))
    assert outcome.committed is True
    assert outcome.results == RESULTS


@pytest.mark.parametrize(
    ("deployed", "changed", "watermark_ms"),
    [
        (saga(step("other")), {}, 0),
        (saga(step("a"), step("b"), version=2), {"outline": ""}, 0),
        (saga(step("a"), step("b")), {}, 5_000),
    ],
    ids=["services removed", "earlier release and version retired", "retention over"],
)
def test_purged_results_are_never_reported_as_an_empty_mapping(deployed, changed, watermark_ms):
    bench = CoreBench(deployed)
    bench.core.watermark_ms = watermark_ms
    outcome = looked_up(bench, ended(**changed))
    assert outcome.committed
    assert "results_missing=True" in repr(outcome)
    assert as_document(outcome, "", APP, "", None).results is None
    with pytest.raises(MissingResultsError, match="has committed"):
        _ = outcome.results


def repeated(data: BaseModel):
    bench = CoreBench(Saga(name="sample", version=2, input=WithNote, steps=[step("a"), step("b")]))
    (begun,) = bench.submit(data=data).records
    conflict = AppendResult(AppendStatus.CONFLICT, stored=ended())
    return answer(bench, bench.core.appended([(begun, conflict)], bench.now_ms))


def test_a_repeated_submit_matches_after_its_model_has_gained_a_default():
    assert repeated(WithNote(amount=3)).results == RESULTS


@pytest.mark.parametrize("data", [WithNote(amount=4), WithNote(amount=3, note="gift")])
def test_a_different_input_is_still_a_conflict(data):
    assert repeated(data).code == "E_KEY_CONFLICT"
