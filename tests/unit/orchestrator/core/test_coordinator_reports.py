"""What the core tells operators: its event log, its metrics, and its answers to their actions."""

from __future__ import annotations

import pytest
from msgspec.structs import astuple

from raytx import RetryPolicy
from raytx.definitions.definition import DEADLINE_MS_MAX
from raytx.histogram import Histogram
from raytx.limits import LOCK_MS_MAX
from raytx.orchestrator.core.counters import CODES_MAX, OTHER, Counts
from raytx.orchestrator.core.effects import Effects, LogEvent
from raytx.orchestrator.core.state.views import TRIES_MIN
from raytx.wire.log_messages import Pause, Pauses
from raytx.wire.messages import ActKind, ActRequest, LockWait, OutcomeMessage, OutcomeStatus, Status
from raytx.wire.records import Ended
from raytx.wire.statuses import BreakerReport, FailingStep
from unit.orchestrator.core.chain_bench import ChainBench
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    CoreBench,
    commands,
    outcomes,
    saga,
    step,
)
from unit.orchestrator.core.effect_checks import check_effects


def totals(histograms: dict) -> dict:
    return {key: (sum(one.counts), one.sum) for key, one in histograms.items()}


@pytest.mark.parametrize(
    "broken",
    [
        Effects(records=[Ended("t", None)]),
        Effects(outcomes=[(CALLER, OutcomeMessage(1, "", OutcomeStatus.REJECTED))]),
        Effects(log_events=[LogEvent("restarted", "INFO", "t")]),
        Effects(log_events=[LogEvent("retry", "DEBUG", "t")]),
        Effects(log_events=[LogEvent("parked", "ERROR", "t", code="E_TIMEOUT")]),
    ],
)
def test_broken_effects_fail_the_checks(broken: Effects) -> None:
    with pytest.raises((AssertionError, ValueError)):
        check_effects(broken)


def test_the_event_log_follows_a_step_from_its_retry_to_its_parked_rollback() -> None:
    bench = CoreBench(saga(step("a", finish_retry=RetryPolicy(attempts_max=1))))
    (prepare,) = commands(bench.begun())
    where = prepare.transaction, "A", "a"
    failed = bench.reply(prepare, Status.ERROR, "E_BUSY", message="busy")
    assert failed.log_events == [LogEvent("retry", "DEBUG", *where, 1, "E_BUSY", "busy")]
    assert bench.tick(500).log_events == []
    assert [*bench.core.failing_steps] == []
    timed_out = bench.tick(5_000)
    assert timed_out.log_events == [LogEvent("attempt_timeout", "DEBUG", *where, 2)]
    stray = bench.reply(prepare, Status.NO, "X", step="b", message="odd").log_events
    assert stray == [
        LogEvent(
            "unknown_step",
            "ERROR",
            where[0],
            service="",
            step="b",
            attempt=0,
            code="X",
            message="odd",
        )
    ]
    aborted = bench.stored(bench.reply(*commands(timed_out), Status.NO, "SOLD", message="gone"))
    assert aborted.log_events == [LogEvent("aborted", "INFO", *where, 3, "SOLD", "gone")]
    parked = bench.reply(*commands(aborted), Status.ERROR, "E_BUSY", message="busy")
    why = "E_BUSY", "busy"
    assert parked.log_events[-1] == LogEvent(
        "parked", "ERROR", *where, 1, *why, rule="finish_failed"
    )


def test_a_commit_is_listed_once_it_has_failed_a_few_times() -> None:
    bench = CoreBench()
    (commit,) = commands(bench.committed())
    for _ in range(TRIES_MIN - 1):
        bench.reply(commit, Status.ERROR, "E_BUSY", message="busy")
        assert not [*bench.core.failing_steps]
        (commit,) = commands(bench.tick(1_000))
    listed = [*bench.core.failing_steps]
    assert listed == [FailingStep(commit.transaction, "a", "A", TRIES_MIN, "E_BUSY", "busy")]


def test_the_duration_of_each_phase_is_measured() -> None:
    bench = CoreBench()
    for number, (vote_ms, ack_ms) in enumerate([(80, 8), (16, 40)]):
        (prepare,) = commands(bench.begun(key=str(number)))
        bench.now_ms += vote_ms
        committing = bench.stored(bench.reply(prepare, Status.YES))
        bench.now_ms += ack_ms
        bench.acknowledged(committing)
    load = bench.core.service_limits.services["A"]
    counts = bench.core.counts
    label = bench.saga.steps[0].label
    assert totals(load.prepared) == {label: (2, 96)}
    assert totals(load.finished) == {label: (2, 48)}
    assert totals(counts.decided) == {("sample", ""): (2, 96)}
    assert totals(counts.ended) == {("sample", ""): (2, 48)}
    # Each answer moves the average by an eighth of the difference.
    assert load.answer_ms == pytest.approx(((70 + 8) * 7 / 8 + 16) * 7 / 64 + 5)


def test_counts_ignore_a_clock_that_was_ahead_and_limit_the_codes_of_each_saga() -> None:
    counts = Counts()
    for code in [*range(CODES_MAX + 2), 0]:
        counts.decide("a", str(code), -5)
        counts.end("a", str(code), -5)
    counts.decide("b", "new", 1)
    expected = {("a", str(code)): (1, 0) for code in range(CODES_MAX)}
    expected |= {("a", "0"): (2, 0), ("a", OTHER): (2, 0)}
    assert totals(counts.ended) == expected
    assert totals(counts.decided) == expected | {("b", "new"): (1, 1)}


def test_histograms_include_their_upper_bounds_and_add_up() -> None:
    first = Histogram((1, 5))
    second = Histogram((1, 5))
    for value in (1, 2, 5, 6):
        first.observe(value)
    second.observe(1)
    first.add(second)
    assert first.counts == [2, 2, 1]
    assert first.sum == 15


def test_chained_decisions_and_reruns_are_counted() -> None:
    bench = ChainBench()
    bench.submit(**{key: ["left: add a 1"] for key in "abc"})
    executions = bench.core.executions
    left = bench.runners["left"]
    assert executions.chains.chained == 2
    assert left.reruns == 0
    assert executions.restarts == {}
    bench.submit(d=["left: get z"])
    assert executions.chains.chained == 2
    assert executions.waits.total() == 0


def test_an_open_breaker_is_reported_on_the_wall_clock_and_blamed_for_aborts() -> None:
    bench = CoreBench(saga(step("a"), step("b", "a"), deadline_ms=20_000), open_max=100)
    *prepares, late = (commands(bench.begun(key=str(number)))[0] for number in range(30))
    for prepare in prepares:
        bench.reply(prepare, Status.YES)
    assert bench.core.breakers["B"] == BreakerReport(
        "closed", since_ms=0, cause="", last_error="", retry_after_ms=0
    )
    while not bench.core.service_limits.open_breakers:
        bench.tick(100)
        bench.reply(late, Status.WORKING)
    probe_ms = bench.core.service_limits.retry_after_ms
    bench.core.clock_step_ms = 7
    opened_ms = bench.now_ms + 7
    first_timeout_ms = 2_000 + 7
    expected = BreakerReport("open", opened_ms, "silent", "no answer", probe_ms, first_timeout_ms)
    assert bench.core.breakers["B"] == expected
    assert commands(bench.reply(late, Status.YES)) == []
    (abort,) = (one for one in bench.tick(20_000).records if one.transaction == late.transaction)
    assert abort.code == "E_SERVICE_UNAVAILABLE"
    assert abort.service == "B"
    assert abort.step == "b"
    assert "E_UNAVAILABLE" in abort.message


def test_an_abort_for_holding_locks_names_only_the_services_that_hold_them() -> None:
    bench = CoreBench(saga(*map(step, "abcd"), deadline_ms=10**6), serializable=set("ABC"))
    for prepare in commands(bench.begun()):
        if prepare.step != "c":
            bench.reply(prepare, Status.YES)
    (abort,) = bench.tick(LOCK_MS_MAX).records
    assert abort.code == "E_TIMEOUT"
    assert abort.step == "c"
    assert " at A, B for" in abort.message


@pytest.mark.parametrize("phase", ["begun", "committed"])
def test_transactions_that_fail_together_are_retried_at_different_times(phase: str) -> None:
    slow = RetryPolicy(backoff_ms=500)
    definition = saga(step("a", prepare_retry=slow, finish_retry=slow))
    bench = CoreBench(definition, open_max=100)
    counts = []
    for number in range(8):
        bench.reply(*commands(getattr(bench, phase)(key=str(number))), Status.ERROR, "E_BUSY")
    while sum(counts) < 8:
        counts.append(len(commands(bench.tick(1))))
    assert max(counts) < 4


def test_a_perform_that_waits_for_a_day_is_parked_with_its_reason() -> None:
    bench = CoreBench(saga(step("a"), step("mail", after_commit=True)))
    _, perform = commands(bench.committed())
    bench.reply(perform, Status.NOT_YET, message="closed")
    perform = commands(bench.tick(DEADLINE_MS_MAX))[-1]
    parked = bench.reply(perform, Status.NOT_YET, message="closed").records[0]
    assert parked.step == "mail"
    assert parked.code == "E_TIMEOUT"
    assert parked.message[-6:] == "closed"


@pytest.mark.parametrize(
    ("paused", "words"),
    [
        ({"flow": "sample", "service": "", "reason": ""}, "flow 'sample' is paused by ann"),
        ({"flow": "", "service": "A", "reason": "repair"}, "service 'A' is paused by ann: repair"),
    ],
)
def test_a_refusal_says_who_paused_what(paused: dict, words: str) -> None:
    bench = CoreBench()
    bench.core.pause(Pauses(1, [Pause(**paused, who="ann", at_ms=0)]), bench.now_ms)
    (lookup,) = bench.submit().lookups
    refusal = lookup.default
    assert refusal.code == "E_PAUSED"
    assert refusal.message == words
    assert refusal.retry_after_ms == 5_000


def test_a_message_that_a_pause_holds_back_does_not_time_out() -> None:
    bench = CoreBench()
    bench.begun()
    bench.core.pause(Pauses(1, [Pause(flow="", service="A", who="", reason="", at_ms=0)]), 1_000)
    held = bench.tick(5_000)
    assert commands(held) == []
    assert held.log_events == []
    assert not bench.core.service_limits.services["A"].breaker.has_failures


@pytest.mark.parametrize(
    ("name", "fate"), [("a", "committed"), ("b", "committed"), ("c", "performed")]
)
def test_a_resolution_says_what_the_step_counts_as(name: str, fate: str) -> None:
    once = {"finish_retry": RetryPolicy(attempts_max=1)}
    steps = (
        step("a", **once),
        step("b", after_commit=True, **once),
        step("c", after_abort=True, **once),
    )
    bench = CoreBench(saga(*steps))
    if name == "c":
        finishing = bench.applied(bench.reply(*commands(bench.begun()), Status.NO, "SOLD"))
    else:
        finishing = bench.committed()
    (command,) = (one for one in commands(finishing) if one.step == name)
    resolve = ActRequest(
        number=1,
        kind=ActKind.RESOLVE,
        transaction=command.transaction,
        who="ann",
        reason="why",
        at_ms=7,
        step=name,
    )
    (early,) = outcomes(bench.core.act(CALLER, resolve, bench.now_ms))
    assert early.code == "E_NOT_RESOLVABLE"
    assert "still being tried" in early.message
    bench.stored(bench.reply(command, Status.ERROR, "E_BUSY"))
    answer = outcomes(bench.stored(bench.core.act(CALLER, resolve, bench.now_ms)))[0]
    assert answer.transaction == command.transaction
    assert answer.attempts == 0
    assert answer.message.endswith(f" {fate}")


def test_lock_waits_are_listed_longest_first_and_counted_once() -> None:
    bench = CoreBench(serializable={"A"})
    lock = LockWait("key", "holder")
    first, second = (commands(bench.begun(key=key))[0] for key in "ab")
    for prepare in (second, first, second):
        bench.now_ms += 10
        bench.reply(prepare, Status.WORKING, lock=lock, ticket=1)
    assert [astuple(wait) for wait in bench.core.lock_waits] == [
        (prepare.transaction, "sample", "a", "A", "key", "holder", since_ms, False)
        for prepare, since_ms in ((second, 1_010), (first, 1_020))
    ]
    assert bench.core.executions.waits == {"A": 2}
