"""A shard's handling of a step that its service has quarantined."""

import pytest

from raytx.errors import ErrorCode
from raytx.wire.messages import ActKind, Status
from raytx.wire.records import Decision
from unit.orchestrator.core.coordinator_bench import (
    CoreBench,
    codes,
    commands,
    saga,
    step,
    stored_transaction,
)
from unit.orchestrator.core.operator_requests import act


@pytest.mark.parametrize("decision", Decision)
def test_a_quarantined_step_is_parked_and_only_an_operators_retry_is_flagged(decision):
    bench = CoreBench(saga(step("a")), [stored_transaction(1, decision)])
    (first,) = commands(bench.adopted)
    refused = bench.reply(first, Status.NO, ErrorCode.QUARANTINED)
    assert codes(refused) == [("Parked", ErrorCode.QUARANTINED)]
    bench.stored(refused)
    (retry,) = commands(bench.stored(act(bench, ActKind.RETRY, first.transaction)))
    (repeat,) = commands(bench.tick(60_000))
    assert [one.retried for one in (first, retry, repeat)] == [False, True, False]
    assert first.attempt < retry.attempt
    # The flagged attempt may be postponed, replaced or lost, so the later ones identify the retry.
    assert first.retried_ms == 0 < retry.retried_ms == repeat.retried_ms


def test_a_quarantined_prepare_aborts_its_transaction():
    bench = CoreBench()
    (prepare,) = commands(bench.begun())
    refused = bench.reply(prepare, Status.NO, ErrorCode.QUARANTINED)
    assert codes(refused) == [("Decided", ErrorCode.QUARANTINED)]
