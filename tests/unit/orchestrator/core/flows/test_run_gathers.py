"""Branches of `tx.gather`: their contexts, and a failure while another step is unanswered."""

from __future__ import annotations

import decimal
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta

import pytest

from raytx import Abort, RetryPolicy, StepFailed
from raytx.definitions.definition import decode_plain
from raytx.wire.messages import Kind, Status
from unit.orchestrator.core.flows.flow_bench import FlowBench, add, approval, flow_of, ship, take

PREPARE, COMMIT, ROLLBACK, PERFORM = Kind
REFUSED = ("ABORTED", "NEGATIVE")
seller: ContextVar[int] = ContextVar("seller", default=0)


def test_each_branch_has_its_own_variables_and_decimal_context() -> None:
    async def settle(tx, number: int) -> list[int]:
        inherited = seller.get()
        token = seller.set(number)
        decimal.getcontext().prec = number
        try:
            await take(tx)
            return [inherited, seller.get(), decimal.getcontext().prec]
        finally:
            seller.reset(token)

    async def function(tx, _) -> list[list[int]]:
        seller.set(7)
        decimal.getcontext().prec = 9
        with suppress(StepFailed):
            await tx.gather(tx.gather(settle(tx, 1), take(tx, -1)))
        found = await tx.gather(settle(tx, 3), settle(tx, 4))
        return [*found, [seller.get(), decimal.getcontext().prec]]

    bench = FlowBench(function)
    assert decode_plain(bench.answers[bench.submit()].value) == [[7, 3, 3], [7, 4, 4], [7, 9]]


@pytest.mark.parametrize(
    ("options", "deadline_ms"),
    [
        ({}, 30_000),
        ({}, 300),
        ({"timeout": timedelta(milliseconds=300)}, 30_000),
        ({"prepare_retry": RetryPolicy(attempt_timeout_ms=100, attempts_max=1)}, 30_000),
    ],
)
def test_a_refusal_is_not_replaced_by_the_timeout_of_a_sibling(options, deadline_ms) -> None:
    async def function(tx, _) -> None:
        await tx.gather(ship(tx, **options), take(tx, -1))

    bench = FlowBench(flow_of(function, deadline_ms=deadline_ms), apply_wait_ms=0)
    bench.silent = {"ship"}
    number = bench.submit()
    bench.tick(1_020)
    assert bench.said(number) == REFUSED
    assert set(bench.steps(ROLLBACK)) == {"ship", "take"}


def test_a_fallback_runs_while_a_sibling_polls_and_the_replay_agrees() -> None:
    async def function(tx, _) -> str:
        try:
            await tx.gather(ship(tx), take(tx, -1))
        except StepFailed as failure:
            await take(tx, name="fallback")
            await tx.wait(approval)
            return failure.code
        return ""

    bench = FlowBench(function)
    bench.silent = {"ship"}
    bench.submit()
    poll = next(one for one in bench.sent if one.step == "ship")
    bench.reply(poll, Status.NOT_YET, retry_after_ms=60_000)
    bench.silent = set()
    bench.tick(1_020)
    bench.reply(poll, Status.YES, result=poll.request)
    assert bench.said(1) == ("WAITING", "")
    assert bench.stored().waits == []
    bench.restart()
    bench.signal()
    assert decode_plain(bench.answers[bench.lookup()].value) == "NEGATIVE"
    assert bench.steps(COMMIT) == ["fallback"]


@pytest.mark.parametrize("has_locks", [False, True])
def test_branches_resume_in_a_fixed_order_even_if_a_refusal_arrives_first(has_locks) -> None:
    async def function(tx, _) -> list[str]:
        order = []

        async def slow() -> None:
            await ship(tx)
            order.append("slow")
            await take(tx, 5)

        async def refused() -> None:
            with suppress(StepFailed):
                await take(tx, -1)
            order.append("refused")
            await take(tx, 6)

        if has_locks:
            await add(tx)
        await tx.gather(slow(), refused())
        return order

    bench = FlowBench(function)
    bench.silent = {"ship"}
    number = bench.submit()
    bench.tick(1_500)
    bench.silent = set()
    bench.tick(1_000)
    assert decode_plain(bench.answers[number].value) == ["slow", "refused"]
    requests = {one.step: decode_plain(one.request)["n"] for one in bench.sent if one.request}
    assert requests["take.2"] == 5
    assert requests["take.3"] == 6
    assert bench.steps(PREPARE).count("add") == has_locks


@pytest.mark.parametrize(
    ("error", "code"), [(None, "NEGATIVE"), (Abort("SOLD_OUT"), "SOLD_OUT"), (KeyError(), "")]
)
def test_an_exception_group_of_aborts_is_an_abort(error, code) -> None:
    async def function(tx, _) -> None:
        try:
            await tx.gather(add(tx), take(tx, -1))
        except* StepFailed as group:
            raise ExceptionGroup("both", [error or group, group]) from None

    bench = FlowBench(function)
    outcome = bench.answers[bench.submit()]
    assert outcome.code == (code or "E_FLOW_FAILED")
    assert code or "KeyError" in outcome.message


@pytest.mark.parametrize("first", [ship, take])
def test_timeouts_caught_in_branches_do_not_each_cause_a_replay(first) -> None:
    runs = []

    async def function(tx, _) -> None:
        async def optional(step, n: int) -> None:
            with suppress(StepFailed):
                await step(tx, n, timeout=timedelta(milliseconds=500))

        runs.append(tx)
        await tx.gather(optional(first, -1), *(optional(ship, 1) for _ in range(50)))

    bench = FlowBench(function, apply_wait_ms=0)
    bench.silent = {"ship", *(f"ship.{number}" for number in range(52))}
    number = bench.submit()
    bench.tick(520)
    assert bench.said(number) == ("COMMITTED", "")
    assert len(runs) == (1 if first is ship else 2)
