"""How a step counts its attempts, across its messages and across executions."""

from __future__ import annotations

from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.wire.messages import Kind, Status
from unit.orchestrator.core.coordinator_bench import CoreBench, commands, step


def sent_three_times() -> StepProgress:
    """The first attempt was a poll, the second failed, and the third is under way."""
    bench = CoreBench()
    bench.reply(*commands(bench.begun()), Status.NOT_YET)
    bench.reply(*commands(bench.tick(1_000)), Status.ERROR, "E_BUSY", message="busy")
    (third,) = commands(bench.tick(1_000))
    return bench.core._open.by_id[third.transaction].steps["a"]


def counts(progress: StepProgress) -> tuple[int, ...]:
    return progress.attempt, progress.answered_attempt, progress.failures, progress.first_sent_ms


def test_a_new_execution_inherits_the_attempts_the_error_and_the_earlier_timeout() -> None:
    before = sent_three_times()
    progress = StepProgress(step("a"))
    before.set_timeout(9_000)
    progress.set_timeout(12_000)
    progress.inherit_attempts(before)
    assert counts(before) == (3, 2, 2, 1_000)
    assert counts(progress) == (3, 3, 2, 1_000)
    assert progress.error_code == "E_BUSY"
    assert progress.error_message == "busy"
    assert progress.timeout_ms == 9_000
    assert progress.has_own_limit is True
    progress.stop_timers()
    assert progress.timeout_ms == NEVER_MS
    assert progress.has_own_limit is False
    progress.skip_attempts(5, 7_000)
    assert counts(progress) == (5, 5, 0, 7_000)


def test_a_reminder_is_no_new_attempt() -> None:
    progress = sent_three_times()
    progress.join_entry(1)
    progress.vote.is_out_of_order = True
    progress.note_answer()
    with progress.same_attempt():
        progress.note_send(progress.load, 8_000, 9_000)
    assert counts(progress) == (3, 2, 2, 1_000)
    assert progress.vote.is_out_of_order is False
    assert progress.vote.position == 0
    assert progress.load.waiting == 1


def test_tries_count_external_calls_and_begin_again_with_the_commit() -> None:
    progress = sent_three_times()
    progress.note_transient()
    progress.note_working(2)
    assert (progress.tries, progress.working, progress.answered_attempt) == (5, True, 3)
    progress.begin_finish(Kind.COMMIT)
    assert (*counts(progress)[:3], progress.tries, progress.request) == (0, 0, 0, 0, b"")
    progress.note_send(progress.load, 8_000, 9_000)
    assert (counts(progress), progress.working) == ((1, 0, 1, 8_000), False)
    progress.note_working(2)
    assert progress.tries == 2
