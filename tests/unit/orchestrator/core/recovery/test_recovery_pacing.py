"""After a restart open transactions are resumed in chunks, however many there are."""

from __future__ import annotations

from raytx.definitions.definition import Step
from raytx.definitions.saga import Saga
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import ReplyTo
from raytx.orchestrator.core.recovery.recovery import CHUNK_MAX
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import OutcomeStatus
from raytx.wire.records import Decision
from unit.orchestrator.core.recovery_pacing_fixtures import (
    NOW_MS,
    SAGA,
    Input,
    RecoveryBench,
    stored,
)


def test_decided_transactions_are_resumed_first_then_by_deadline() -> None:
    world = RecoveryBench()
    late = [stored(n) for n in range(300)]
    soon = [stored(n, deadline_ms=NOW_MS + 20_000) for n in range(300, 600)]
    decided = [stored(n, decided=Decision.COMMIT) for n in range(600, 900)]
    world.adopt([*late, *soon, *decided])
    world.run(NOW_MS + 60_000)
    first, second, third = (
        [world.first_sent_ms[s.begun.transaction] for s in group] for group in (decided, soon, late)
    )
    assert max(first) <= min(second)
    assert max(second) <= min(third)


def test_a_queued_transaction_whose_deadline_passes_is_not_prepared() -> None:
    world = RecoveryBench()
    doomed = stored(1, deadline_ms=NOW_MS + 10)
    world.adopt([*(stored(n, decided=Decision.ABORT) for n in range(2, CHUNK_MAX + 2)), doomed])
    world.run(NOW_MS + 60_000)
    assert world.decided[doomed.begun.transaction].code == "E_TIMEOUT"


def test_a_cancel_of_a_queued_transaction_aborts_it_when_it_is_resumed() -> None:
    world = RecoveryBench()
    last = stored(0)
    world.adopt([*(stored(n, decided=Decision.COMMIT) for n in range(1, CHUNK_MAX + 1)), last])
    effects = world.core.cancel(ReplyTo("client", 1), "k0", "", world.now_ms)
    assert not effects.records
    world.run(NOW_MS + 60_000)
    assert world.decided[last.begun.transaction].code == "E_CANCELLED"


def test_a_cancelled_transaction_that_committed_still_has_its_input() -> None:
    """The log answers a proposed ABORT with its COMMIT; the performs then need the input."""
    tell = Step(
        name="tell",
        service="s",
        request=lambda ctx: {"amount": ctx.input.amount},
        after=["t"],
        after_commit=True,
    )
    saga = Saga(name="sample", input=Input, steps=[*SAGA.steps, tell])
    world = RecoveryBench()
    world.core = Coordinator({("sample", 1): saga}, open_max=10)
    before = 5 * CHUNK_MAX
    last = stored(before + 1, decided=Decision.COMMIT, deadline_ms=NOW_MS + 25_000)
    world.adopt(
        [last, *(stored(n, decided=Decision.COMMIT, deadline_ms=NOW_MS) for n in range(before))]
    )
    world.pending.include(world.core.cancel(ReplyTo("client", 1), last.begun.key, "", world.now_ms))
    told: list[OutcomeStatus] = []
    notices: list[str] = []
    while world.core.open_count and world.now_ms < NOW_MS + 10_000:
        told += [outcome.status for _, outcome in world.pending.outcomes]
        notices += [notice.event for notice in world.pending.log_events]
        world.run_slice()
    assert "parked" not in notices
    assert told == [OutcomeStatus.COMMITTED]


def test_no_decision_is_proposed_for_a_suspect_before_its_trial() -> None:
    core = Coordinator({("sample", 1): SAGA}, open_max=10, quarantine_after=2)
    suspects = [stored(1, recoveries=2), stored(2, decided=Decision.COMMIT, recoveries=2)]
    (mark,) = core.take_partitions({5: 2}, suspects, NOW_MS).records
    for key in ("k1", "k2"):
        assert not core.cancel(ReplyTo("client", 1), key, "", NOW_MS).records
    (decided,) = core.appended([(mark, AppendResult(AppendStatus.STORED))], NOW_MS).records
    assert decided.transaction == mark.transaction
    assert decided.code == "E_CANCELLED"
