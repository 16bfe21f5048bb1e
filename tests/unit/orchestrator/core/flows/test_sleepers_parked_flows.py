"""A bad release parks the flows that were waiting, but they do not block other sagas' wakes."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import RetryPolicy, StepFailed
from raytx.definitions.definition import decode_plain
from raytx.limits import LOCK_MS_MAX
from raytx.wire.ids import partition_of
from raytx.wire.messages import ActKind, Kind, Status
from raytx.wire.records import Staged, TransactionState
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench, add, approval, ship, take

PREPARE, COMMIT, ROLLBACK, PERFORM = Kind
PARKED = [("", "E_SERVICE_ERROR")]
LIMITS = [{}, {"timeout": timedelta(seconds=1)}, {"prepare_retry": RetryPolicy(attempts_max=2)}]


def paid(step, **options) -> FlowBench:
    async def function(tx, _) -> None:
        await take(tx, name="hold")
        await tx.wait(approval)
        await add(tx, name="lock")
        await step(tx, name="bad", **options)

    bench = FlowBench(function)
    bench.submit()
    return bench


@pytest.mark.parametrize("options", LIMITS)
@pytest.mark.parametrize("step", [take, add])
def test_a_flow_releases_its_locks_and_stays_parked_until_its_handler_is_fixed(step, options):
    bench = paid(step, **options)
    bench.failing = {"bad"}
    bench.signal()
    bench.tick(6_000)
    (mark,) = bench.stored().parked
    assert bench.marks() == PARKED
    assert "KeyError: 'oops'" in mark.message
    assert mark.service == ("stock" if step is take else "wallet")
    assert "lock" in bench.steps(ROLLBACK)
    bench.tick(60_000)
    attempts = [one.attempt for one in bench.sent if (one.step, one.kind) == ("bad", PREPARE)]
    assert attempts == list(range(1, len(attempts) + 1))
    for _ in range(3):
        bench.wait(DAY_MS)
        bench.restart()
        bench.tick(120_000)
    assert bench.stored().decided is None
    assert bench.marks() == PARKED
    assert "hold" not in bench.steps(ROLLBACK)
    bench.failing = set()
    bench.tick(63_000)
    assert bench.stored().state == TransactionState.COMMITTED
    assert bench.marks() == []
    assert {load.waiting for load in bench.core.service_limits.services.values()} == {0}


@pytest.mark.parametrize("step", [take, add])
@pytest.mark.parametrize("code", ["E_INVALID_INPUT", "E_SERVICE_DEFINITION", "E_QUARANTINED"])
def test_a_request_that_the_service_cannot_run_parks_the_flow(step, code) -> None:
    bench = paid(step)
    bench.silent = {"bad"}
    bench.signal()
    assert (bench.sent[0].may_park, bench.sent[-1].may_park) == (False, True)
    bench.reply(bench.sent[-1], Status.NO, code=code, message="carrier: Field required")
    assert bench.stored().parked[0].message.endswith(f"{code}: carrier: Field required")
    bench.silent = set()
    assert bench.said(bench.cancel()) == ("ABORTED", "E_CANCELLED")
    assert bench.stored().state == TransactionState.ABORTED
    assert "hold" in bench.steps(ROLLBACK)


@pytest.mark.parametrize("options", LIMITS[1:])
def test_a_step_with_a_retry_limit_still_reaches_its_fallback(options) -> None:
    async def function(tx, _) -> str:
        await tx.wait(approval)
        try:
            await take(tx, name="bad", **options)
        except StepFailed:
            await ship(tx)
        return "shipped"

    bench = FlowBench(function)
    bench.submit()
    bench.failing = {"bad"}
    bench.signal()
    bench.tick(2_000)
    assert decode_plain(bench.stored().decided.flow.value) == "shipped"


def test_a_failing_rollback_that_blocks_a_step_parks_the_flow() -> None:
    async def function(tx, _) -> None:
        await tx.wait(approval)
        try:
            await tx.gather(take(tx, name="seat"), take(tx, -1))
        except StepFailed:
            bench.failing |= failing
            await take(tx, name="again")

    bench = FlowBench(function)
    failing = {"seat"}
    bench.submit()
    bench.signal()
    bench.tick(30_000)
    assert bench.marks() == PARKED
    assert "again" not in bench.steps(PREPARE)
    bench.failing = failing = set()
    bench.tick(63_000)
    assert bench.stored().state is TransactionState.COMMITTED


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("options", LIMITS)
@pytest.mark.parametrize("step", [take, add])
def test_a_parked_flow_survives_the_downtime_while_a_fix_is_deployed(step, options, restarts):
    bench = paid(step, **options)
    bench.failing = {"bad"}
    bench.signal()
    bench.tick(6_000)
    bench.silent = {"bad"}
    if restarts:
        bench.restart()
    bench.tick(2 * LOCK_MS_MAX)
    assert bench.stored().decided is None
    assert bench.marks() == [("", "E_SERVICE_UNAVAILABLE")]
    bench.failing = bench.silent = set()
    bench.tick(2 * LOCK_MS_MAX + 63_000)
    assert bench.stored().state == TransactionState.COMMITTED
    assert bench.marks() == []


def test_a_retried_flow_still_aborts_when_its_service_says_not_yet_for_too_long() -> None:
    bench = paid(take, timeout=timedelta(seconds=1))
    bench.failing = {"bad"}
    bench.signal()
    bench.tick(1_020)
    bench.silent = {"bad"}
    bench.act(ActKind.RETRY)
    bench.reply(bench.sent[-1], Status.NOT_YET, retry_after_ms=5_000)
    bench.tick(1_020)
    assert bench.stored().decided.code == "E_TIMEOUT"


def test_a_failure_that_is_raised_again_after_its_rollback_aborts_the_flow() -> None:
    async def function(tx, _) -> None:
        await tx.wait(approval)
        try:
            await take(tx, name="bad", timeout=timedelta(seconds=1))
        except StepFailed:
            bench.failing = set()
            await ship(tx)
            raise

    bench = FlowBench(function)
    bench.submit()
    bench.failing = {"bad"}
    bench.signal()
    bench.tick(1_020)
    assert bench.marks() == []
    assert bench.stored().state == TransactionState.ABORTED


def test_a_rollback_that_blocks_no_step_is_not_blamed_for_a_stalled_log() -> None:
    async def function(tx, _) -> None:
        await tx.wait(approval)
        with suppress(StepFailed):
            await take(tx, -1, name="seat")
        bench.failing = {"seat"}
        await add(tx)
        bench.is_log_stopped = True
        await ship(tx)

    bench = FlowBench(function)
    bench.submit()
    bench.signal()
    bench.tick(LOCK_MS_MAX + 10_000)
    bench.failing = set()
    bench.start_log()
    bench.tick(10_000)
    stages = [one.number for one in bench.records if isinstance(one, Staged)]
    assert stages == [0, 1, 2, 3]
    assert bench.stored().state == TransactionState.ABORTED
    assert bench.stored().decided.code == "E_TIMEOUT"


def test_a_late_vote_of_a_sibling_does_not_disturb_a_parked_flow() -> None:
    async def function(tx, _) -> None:
        await tx.wait(approval)
        await tx.gather(take(tx, name="bad"), ship(tx))

    bench = FlowBench(function)
    bench.submit()
    bench.failing = {"bad"}
    bench.silent = {"ship"}
    bench.signal()
    while not bench.marks():
        bench.tick(20)
    prepare = next(one for one in bench.sent if one.step == "ship")
    bench.reply(prepare, Status.YES, result=prepare.request)
    bench.failing = bench.silent = set()
    bench.tick(5_000)
    assert sorted(bench.steps(COMMIT)) == ["bad", "ship"]


def test_a_handler_that_raises_before_any_wait_still_aborts_at_the_deadline() -> None:
    bench = paid(take)
    bench.failing = {"hold"}
    bench.submit("other")
    bench.tick(31_000)
    assert bench.stored("other").decided.code == "E_SERVICE_UNAVAILABLE"


async def stuck(tx, _) -> None:
    await tx.wait(approval)
    await take(tx)


def test_the_next_suspect_is_tried_when_the_current_suspect_moves_to_another_shard() -> None:
    bench = FlowBench(stuck, quarantine_after=1)
    bench.silent = {"take"}
    for key in ("first", "second"):
        bench.submit(key)
        bench.signal(key=key)
    bench.silent = set()
    bench.is_log_stopped = True
    bench.restart()
    (mark,) = bench._queue
    bench._queue.clear()
    bench.run(bench.core.drop_partitions([partition_of(mark.transaction)], bench.now_ms))
    bench.start_log()
    bench.tick(100)
    states = {bench.stored(key).state for key in ("first", "second")}
    assert states == {TransactionState.PREPARING, TransactionState.COMMITTED}
