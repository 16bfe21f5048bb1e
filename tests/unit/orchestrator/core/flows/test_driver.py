"""Flows in the coordinator: stages, abandoned steps, locks, recovery and operator actions."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import Abort, RetryPolicy, RollbackOrder, Step, StepFailed
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.wire.log_messages import Pause, Pauses
from raytx.wire.messages import ActKind, Inquiry, Kind, LockWait, Status
from raytx.wire.reasons import Reason
from raytx.wire.records import TransactionState
from unit.orchestrator.core.flows.flow_bench import (
    FlowBench,
    Number,
    add,
    flow_of,
    ship,
    stock,
    take,
)

PREPARE, COMMIT, ROLLBACK, PERFORM = Kind
SORRY = Step(
    name="sorry",
    service="stock",
    operation="mail",
    after_abort=True,
    request=lambda context: {"n": context.input.n, "code": context.abort.code},
)


async def with_fallback(tx, order) -> Number:
    await tx.gather(take(tx, 1, name="a"), take(tx, 2, name="b"))
    try:
        label = await take(tx, order.n, name="fast", timeout=timedelta(seconds=5))
    except StepFailed:
        label = await ship(tx, 9, name="slow")
    tx.after_commit(stock.perform_mail, label)
    return label


def kinds(bench: FlowBench) -> list[str]:
    return [type(record).__name__ for record in bench.records]


def test_a_commit_lists_its_steps_and_rolls_back_the_refused_step() -> None:
    bench = FlowBench(with_fallback)
    outcome = bench.answers[bench.submit(n=-1)]
    assert kinds(bench) == ["Begun", "Staged", "Staged", "Staged", "Decided", "Ended"]
    assert bench.steps(COMMIT) == ["a", "b", "slow"]
    assert bench.steps(ROLLBACK) == ["fast"]
    assert bench.steps(PERFORM) == ["mail"]
    assert [one.step for one in outcome.results] == ["a", "b", "slow"]
    assert decode_plain(outcome.value) == {"n": 9}
    assert outcome.applied is True
    assert [bench.inquire(step) for step in ("slow", "fast")] == ["COMMIT", "ROLLBACK"]
    assert list(bench.core.service_limits.services["stock"].prepared) == ["take"]


def test_an_ended_flows_outcome_comes_from_the_log_regardless_of_the_deployed_code() -> None:
    bench = FlowBench(with_fallback)
    first = bench.answers[bench.submit()]
    sent = len(bench.sent)
    bench.restart(flow_of(with_fallback, version=2))
    again = bench.answers[bench.lookup()]
    assert again.results == first.results
    assert again.value == first.value
    assert again.applied is True
    assert len(bench.sent) == sent


def test_a_flow_without_steps_commits() -> None:
    async def nothing(_tx, _order) -> int:
        return 5

    bench = FlowBench(nothing)
    assert decode_plain(bench.answers[bench.submit()].value) == 5
    assert bench.stored().state is TransactionState.COMMITTED


def test_steps_wait_until_their_stage_is_durable_and_a_cancel_rolls_the_stage_back() -> None:
    bench = FlowBench(with_fallback)
    bench.silent = {"b"}
    number = bench.submit()
    bench.is_log_stopped = True
    bench.reply(bench.sent[-1], Status.YES, result=encode_plain({"n": 2}))
    bench.cancel()
    bench.silent = set()
    bench.start_log()
    assert bench.steps(PREPARE) == ["a", "b"]
    assert bench.steps(ROLLBACK) == ["a", "b", "fast"]
    assert bench.said(number) == ("ABORTED", "E_CANCELLED")


def test_a_step_that_times_out_is_abandoned_and_its_late_vote_is_ignored() -> None:
    bench = FlowBench(with_fallback)
    bench.silent = {"fast", "slow"}
    number = bench.submit()
    bench.tick(4_980)
    assert "slow" not in bench.steps(PREPARE)
    bench.tick(20)
    assert bench.stored().flow.stages[-1].answers[0].code == "E_TIMEOUT"
    sent = bench.steps(PREPARE).count("fast")
    bench.reply(bench.sent[2], Status.YES)
    bench.silent = {"fast"}
    bench.tick(2_000)
    assert bench.steps(PREPARE).count("fast") == sent
    assert bench.said(number) == ("COMMITTED", "")
    assert bench.answers[number].applied is False
    assert bench.inquire("fast") == "ROLLBACK"


def test_an_abandoned_step_is_parked_and_resolved_as_rolled_back() -> None:
    bench = FlowBench(with_fallback)
    bench.silent = {"fast"}
    bench.submit()
    bench.tick(120_000)
    assert bench.marks() == [("fast", "E_SERVICE_UNAVAILABLE")]
    answer = bench.answers[bench.act(ActKind.RESOLVE, "fast")]
    assert answer.message == "step 'fast' counts as rolled back"
    bench.silent = set()
    bench.sent = []
    bench.restart()
    assert [(c.step, c.resolved) for c in bench.sent if c.kind is ROLLBACK] == [("fast", True)]
    assert bench.steps(PERFORM) == []
    assert bench.stored().resolved == []


def test_a_step_that_runs_out_of_attempts_fails_without_aborting_the_flow() -> None:
    async def impatient(tx, _) -> str:
        try:
            await take(tx, prepare_retry=RetryPolicy(attempts_max=2))
        except StepFailed as failure:
            return failure.code
        return ""

    bench = FlowBench(impatient, apply_wait_ms=0)
    bench.silent = {"take"}
    number = bench.submit()
    bench.tick(2_000)
    assert decode_plain(bench.answers[number].value) == "E_SERVICE_UNAVAILABLE"


def test_a_flow_cannot_catch_the_expiry_of_its_deadline() -> None:
    bench = FlowBench(flow_of(with_fallback, deadline_ms=timedelta(seconds=2)))
    bench.silent = {"fast"}
    number = bench.submit()
    bench.tick(3_000)
    assert bench.said(number) == ("ABORTED", "E_TIMEOUT")
    assert bench.steps(COMMIT) == []


def test_a_successor_sends_only_the_last_stage_again() -> None:
    bench = FlowBench(with_fallback)
    bench.silent = {"fast"}
    bench.submit()
    bench.silent = set()
    bench.sent = []
    bench.restart()
    assert bench.steps(PREPARE) == ["fast"]
    assert bench.steps(COMMIT) == ["a", "b", "fast"]
    assert kinds(bench).count("Staged") == 2


def test_a_successor_finishes_a_commit_without_running_the_flow_function() -> None:
    bench = FlowBench(with_fallback)
    bench.silent = {"a", "mail"}
    bench.submit(n=-1)
    bench.reply(bench.sent[0], Status.YES, result=encode_plain({"n": 1}))
    bench.silent = set()
    bench.sent = []
    bench.restart(flow_of(with_fallback, version=2))
    assert bench.steps(COMMIT) == ["a", "b", "slow"]
    assert bench.steps(ROLLBACK) == ["fast"]
    assert [decode_plain(c.request) for c in bench.sent if c.kind is PERFORM] == [{"n": 9}]
    assert bench.stored().state is TransactionState.COMMITTED


def test_a_replay_mismatch_aborts_a_flow_that_has_never_slept() -> None:
    async def changed(tx, _) -> None:
        await take(tx, 5, name="a")

    bench = FlowBench(with_fallback)
    bench.silent = {"b"}
    bench.submit()
    bench.silent = set()
    bench.restart(changed)
    assert bench.said(bench.lookup()) == ("ABORTED", "E_REPLAY")
    assert bench.steps(ROLLBACK) == ["a", "b"]


def test_an_exception_aborts_with_a_traceback_and_after_abort_reads_the_stored_input() -> None:
    async def buggy(tx, order) -> None:
        await take(tx)
        order.n = 0
        raise KeyError("oops")

    bench = FlowBench(flow_of(buggy, steps=[SORRY]))
    assert bench.said(bench.submit(n=4)) == ("ABORTED", "E_FLOW_FAILED")
    assert 'raise KeyError("oops")' in next(e.traceback for e in bench.events if e.traceback)
    assert [command.kind for command in bench.sent] == [PREPARE, ROLLBACK, PERFORM]
    assert decode_plain(bench.sent[-1].request) == {"n": 4, "code": "E_FLOW_FAILED"}


@pytest.mark.parametrize("is_recovered", [False, True])
def test_reversed_rollbacks_go_stage_by_stage(is_recovered: bool) -> None:
    async def three_stages(tx, _) -> None:
        await take(tx, name="a")
        await tx.gather(take(tx, name="b"), take(tx, name="c"))
        await take(tx, name="d")
        raise Abort("NO")

    bench = FlowBench(flow_of(three_stages, rollback_order=RollbackOrder.REVERSED))
    bench.silent = {"c"}
    bench.submit()
    bench.reply(bench.sent[-1], Status.YES, result=encode_plain({"n": 1}))
    if is_recovered:
        bench.sent = []
        bench.restart()
    assert bench.steps(ROLLBACK) == ["d", "b", "c"]
    assert bench.inquire("a") == "PREPARE"
    bench.reply(bench.sent[-1], Status.VIOLATION)
    assert bench.steps(ROLLBACK) == ["d", "b", "c"]
    bench.act(ActKind.RESOLVE, "c")
    assert bench.steps(ROLLBACK) == ["d", "b", "c", "a"]


async def sweep(tx, _) -> Number:
    await take(tx, name="before")
    found = await add(tx, name="read")
    await add(tx, found.n, name=f"write{found.n}")
    return await take(tx, found.n, name="after")


def test_a_restart_runs_only_the_locking_steps_again_and_logs_nothing() -> None:
    bench = FlowBench(sweep)
    bench.silent = {"write1"}
    number = bench.submit()
    _, read, write = bench.sent
    bench.reply(write, Status.WORKING, lock=LockWait("k", "0" * 32), ticket=1)
    bench.silent = {"read"}
    wound = Inquiry(read.transaction, "read", epoch=1, execution=read.execution, wound=True)
    bench.run(bench.core.wound([wound], bench.now_ms))
    bench.silent = set()
    bench.reply(write, Status.YES)
    bench.reply(bench.sent[-1], Status.YES, result=encode_plain({"n": 2}))

    assert bench.steps(PREPARE) == ["before", "read", "write1", "read", "write2", "after"]
    assert kinds(bench) == ["Begun", "Staged", "Staged", "Decided", "Ended"]
    assert {c.step: c.execution for c in bench.sent if c.kind is COMMIT} == {
        "before": 0,
        "after": 0,
        **dict.fromkeys(("read", "write2"), read.execution + 1),
    }
    assert bench.steps(ROLLBACK) == ["read", "write1"]
    assert bench.said(number) == ("COMMITTED", "")
    assert [e for e in bench.events if e.level == "ERROR"] == []


def test_a_failed_locking_step_aborts_at_once_and_cannot_be_caught() -> None:
    async def stubborn(tx, _) -> None:
        with suppress(StepFailed):
            await tx.gather(add(tx, -1, name="refused"), add(tx, name="slow"))

    bench = FlowBench(stubborn, apply_wait_ms=0)
    bench.silent = {"slow"}
    outcome = bench.answers[bench.submit()]
    assert outcome.code == "NEGATIVE"
    assert outcome.service == "wallet"
    assert outcome.step == "refused"
    bench.sent = []
    bench.restart()
    assert bench.steps(ROLLBACK) == ["refused", "slow"]


def test_a_paused_service_refuses_a_flow_that_may_use_it() -> None:
    bench = FlowBench(with_fallback)
    bench.core.pause(
        Pauses(1, [Pause(flow="", service="wallet", who="operator", reason="", at_ms=0)]),
        bench.now_ms,
    )
    assert bench.said(bench.submit()) == ("REJECTED", "E_PAUSED")


def test_an_open_breaker_does_not_refuse_a_flow() -> None:
    bench = FlowBench(with_fallback, open_max=100)
    bench.silent = {"a", "b"}
    for key in range(10):
        bench.submit(str(key))
    bench.tick(6_000)
    assert bench.core.breakers["stock"].state != "closed"
    assert bench.said(bench.submit()) is None


@pytest.mark.parametrize("is_decided", [False, True])
def test_an_after_abort_step_waits_until_its_flows_version_is_deployed(is_decided: bool) -> None:
    async def locks_only(tx, order) -> None:
        await add(tx, order.n)

    flow = flow_of(locks_only, steps=[SORRY])
    bench = FlowBench(flow)
    bench.silent = {"sorry"} if is_decided else {"add"}
    bench.submit(n=-1)
    bench.silent = set()
    bench.restart(flow_of(locks_only, version=2))
    bench.cancel()
    assert bench.marks() == [("sorry", "E_UNKNOWN_SAGA")]
    bench.restart(flow)
    assert bench.sent[-1].step == "sorry"
    assert bench.stored().state == TransactionState.ABORTED


@pytest.mark.parametrize("is_resolved", [False, True])
def test_a_successor_resends_a_parked_rollback_of_an_earlier_stage(is_resolved: bool) -> None:
    async def aborts(tx, _) -> None:
        await take(tx, name="first")
        await take(tx, name="second")
        bench.silent = {"first"}
        raise Abort("NO")

    bench = FlowBench(flow_of(aborts, rollback_order=RollbackOrder.REVERSED))
    bench.submit()
    bench.tick(120_000)
    assert bench.marks() == [("first", "E_SERVICE_UNAVAILABLE")]
    if is_resolved:
        bench.act(ActKind.RESOLVE, "first")
    bench.silent = set()
    bench.sent = []
    bench.restart()
    # A resolved step has nothing left to undo, and so does not wait.
    assert bench.steps(ROLLBACK) == (["first", "second"] if is_resolved else ["second", "first"])
    assert bench.stored().state == TransactionState.ABORTED
    assert bench.stored().resolved == []


def test_after_a_crash_a_new_locking_step_does_not_take_the_name_of_a_logged_step() -> None:
    async def depends(tx, _) -> None:
        if (await add(tx, name="read")).n > 1:
            await add(tx, name="reserve")
        await take(tx, name="reserve")

    bench = FlowBench(depends)
    bench.silent = {"reserve"}
    bench.submit()
    bench.silent = {"read"}
    bench.restart()
    bench.silent = set()
    bench.reply(bench.sent[-1], Status.YES, result=encode_plain({"n": 2}))
    assert bench.said(bench.lookup()) == ("COMMITTED", "")
    assert sorted(bench.steps(COMMIT)) == ["read", "reserve.2", "reserve.r1"]
    holds = [one.step for one in bench.sent if one.kind is ROLLBACK and not one.execution]
    assert holds == ["reserve"]


def test_a_step_with_the_longest_name_can_be_resolved() -> None:
    name = "n" * 64

    async def twice(tx, _) -> None:
        await tx.gather(take(tx, name=name), take(tx, name=name))
        bench.silent = {f"{name}.2"}

    bench = FlowBench(twice)
    bench.submit()
    bench.tick(120_000)
    assert bench.said(bench.act(ActKind.RESOLVE, f"{name}.2")) == ("ACTED", "")


@pytest.mark.parametrize(
    ("is_refused", "handling", "reason"),
    [
        (False, "uncaught", Reason.STEP_TIMEOUT),
        (False, "raised as Abort", Reason.STEP_TIMEOUT),
        (False, "extended", Reason.STEP_TIMEOUT),
        (False, "reworded", Reason.OTHER),
        (True, "uncaught", Reason.OTHER),
    ],
)
def test_an_abort_says_whether_a_step_has_timed_out(is_refused, handling, reason) -> None:
    async def impatient(tx, order) -> None:
        try:
            await take(tx, order.n, name="late", timeout=timedelta(seconds=5))
        except StepFailed as error:
            if handling == "uncaught":
                raise
            message = "too slow" if handling == "reworded" else error.message
            if handling == "extended":
                message += "; please try again"
            raise Abort(error.code, message) from None

    bench = FlowBench(impatient)
    bench.silent.add("late")
    number = bench.submit()
    if is_refused:
        bench.reply(bench.sent[0], Status.NO, code="E_TIMEOUT", message="the provider was slow")
    bench.tick(25_000)
    outcome = bench.answers[number]
    assert (outcome.code, outcome.reason_code) == ("E_TIMEOUT", reason)
