"""A cancel that races an abort is remembered, and a backlog of redrives keeps no child out."""

import pytest
from msgspec.structs import replace

from raytx.orchestrator.core.effects import ReplyTo
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import ActKind, Redrive, Status, Tick
from raytx.wire.records import Act
from unit.orchestrator.core.coordinator_bench import (
    CoreBench,
    answers,
    commands,
    opened,
    saga,
    step,
    stored_transaction,
)

CANCELLER = ReplyTo("customer", 7)


@pytest.mark.parametrize(
    ("is_by_key", "result", "answer"),
    [
        (True, AppendResult(AppendStatus.STORED), ("ABORTED", "WRONG")),
        (False, AppendResult(AppendStatus.STORED), ("ABORTED", "WRONG")),
        (True, AppendResult(AppendStatus.REFUSED, redriven_as="new"), ("RETRY", "E_NOT_READY")),
        (False, AppendResult(AppendStatus.REFUSED, redriven_as="new"), ("REJECTED", "E_REDRIVEN")),
        (True, AppendResult(AppendStatus.FENCED), ("RETRY", "E_NOT_READY")),
    ],
)
def test_a_cancel_that_races_the_abort_waits_for_the_log(is_by_key, result, answer) -> None:
    bench = CoreBench(saga(step("a")))
    submitted = bench.submit()
    (begun,) = submitted.records
    (prepare,) = commands(bench.stored(submitted))
    deciding = bench.reply(prepare, Status.NO, "WRONG")
    identity = (begun.key, "") if is_by_key else ("", begun.transaction)
    assert bench.core.cancel(CANCELLER, *identity, bench.now_ms).records == []
    decided = bench.stored(deciding)
    decided.include(bench.acknowledged(decided))
    assert CANCELLER.number not in [number for number, *_ in answers(decided)]
    (late,) = (record for record in decided.records if isinstance(record, Act))
    assert late.kind is ActKind.LATE_CANCEL
    assert answers(bench.core.appended([(late, result)], bench.now_ms)) == [(7, *answer)]


def test_redrives_leave_the_share_of_ticks_and_children_like_other_delayed_starts() -> None:
    redrive = Redrive("old", "identity", "ann", reason="", include=(), was_submitted=False)
    shard = OpenTransactions()
    for number, origin in enumerate((redrive, None, Tick("nightly", 1))):
        begun = replace(stored_transaction(number).begun, origin=origin, start_ms=1)
        shard.add(opened(begun))
    assert len(shard.unattended) == 3
    assert shard.started == {begun.flow: {begun.transaction}}
