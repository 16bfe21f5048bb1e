"""The tests of `recovery.py` that take seconds of CPU time."""

from __future__ import annotations

from raytx.orchestrator.core.recovery.recovery import ACTIVE_MAX, ACTIVE_MS, CHUNK_MAX, INTERVAL_MS
from raytx.wire.records import Decision
from samples import sample
from unit.orchestrator.core.recovery_pacing_fixtures import NOW_MS, SERVICES, RecoveryBench, stored


def test_many_open_transactions_are_resumed_in_chunks_and_all_end(occurred) -> None:
    world = RecoveryBench()
    commit = Decision.COMMIT
    abort = Decision.ABORT
    tenth = sample(2_000, long=10_000)
    resumed = [stored(n) for n in range(4 * tenth)]
    late = [stored(n, deadline_ms=NOW_MS - 5) for n in range(4 * tenth, 6 * tenth)]
    committing = [stored(n, decided=commit) for n in range(6 * tenth, 9 * tenth)]
    aborting = [stored(n, decided=abort) for n in range(9 * tenth, 10 * tenth)]
    world.adopt([*resumed, *late, *committing, *aborting])
    world.run(NOW_MS + 60_000)
    assert len(world.ended) == 10 * tenth
    assert world.core.open_count == 0
    assert world.now_ms - NOW_MS <= 10 * tenth / CHUNK_MAX * INTERVAL_MS + 1_000
    # This covers the resumed chunk and the commands that follow from it.
    assert max(world.commands_by_slice) <= 3 * len(SERVICES) * CHUNK_MAX
    committed = {txn for txn, decided in world.decided.items() if decided.decision is commit}
    assert committed == {one.begun.transaction for one in (*resumed, *committing)}
    codes = {world.decided[one.begun.transaction].code for one in late}
    assert codes == {"E_TIMEOUT"}
    occurred("many_timers_due")


def test_concurrent_recoveries_are_limited_and_a_stalled_recovery_frees_its_slot() -> None:
    world = RecoveryBench(down=frozenset({"t"}))
    world.adopt([stored(n) for n in range(3 * ACTIVE_MAX)])
    while world.now_ms < NOW_MS + ACTIVE_MS:
        world.run_slice()
    assert len(world.first_sent_ms) == ACTIVE_MAX
    while world.now_ms < NOW_MS + 4 * ACTIVE_MS:
        world.run_slice()
    assert len(world.first_sent_ms) == 3 * ACTIVE_MAX
