"""An attempt that raises is undone, and what it held is free before the flow goes on."""

from contextlib import suppress

import pytest

from raytx import Abort, StepError
from raytx.wire.messages import Kind
from unit.orchestrator.core.flows.function_bench import assert_clean, bench_of, run, step


def finishes(bench):
    sent = (one for service, one in bench.sent if service == "provider")
    return {one.step: one.kind for one in sent if one.kind is not Kind.PREPARE}


def held(bench):
    return {one.key: one.amount for one in bench.runners["left"].holds().listed("")}


def test_the_first_card_is_void_and_its_offer_free_while_the_second_is_asked():
    async def function(tx, _):
        await step(tx, "left: take seat 2")
        with suppress(KeyError):
            async with tx.attempt():
                await step(tx, "left: take voucher 1; give seat 1; put box 1")
                tx.start("flow", {"steps": []}, key="points")
                await step(tx, "provider: charge", name="first")
                raise KeyError
        await step(tx, "provider: charge", name="second")

    bench = bench_of(function, "put seat 5", "put voucher 1")
    bench.holds = lambda command: command.step == "second"
    bench.submit("it", it=[])
    assert finishes(bench) == {"first": Kind.ROLLBACK}
    assert held(bench) == {"seat": 2}
    bench.submit(rival=["left: take voucher 1; put box 2"])
    assert bench.said("rival") == []
    bench.release()
    assert finishes(bench) == {"first": Kind.ROLLBACK, "second": Kind.COMMIT}
    assert bench.state("left") == {"seat": 3, "voucher": 0, "box": 2}
    assert bench.appends[-1][0].flow.performs == []
    assert_clean(bench)


@pytest.mark.parametrize("block", ["attempt", "gather", "none"])
def test_a_hold_covers_the_point_to_which_an_open_block_can_return(block):
    async def give_back(tx):
        await step(tx, "left: give q 6")
        await step(tx, "provider: charge")
        await step(tx, "right: get a", name="last")

    async def function(tx, _):
        async with tx.attempt():
            await step(tx, "left: take q 10")
        if block == "attempt":
            async with tx.attempt():
                await give_back(tx)
        else:
            await (tx.gather(give_back(tx)) if block == "gather" else give_back(tx))

    bench = bench_of(function, "put q 10")
    bench.holds = lambda command: command.step == "last"
    bench.submit("it", it=[])
    assert held(bench) == {"q": 4 if block == "none" else 10}


def test_an_attempt_within_one_part_keeps_its_locks():
    async def function(tx, _):
        with suppress(StepError):
            async with tx.attempt():
                async with tx.attempt():
                    await step(tx, "left: get a; put b 1")
                await step(tx, "right: need x")
        await step(tx, "provider: charge", name="card")

    bench = bench_of(function)
    bench.holds = lambda command: command.step == "card"
    bench.submit("it", it=[])
    bench.submit(rival=["left: put a 1"])
    assert bench.said("rival") is None
    bench.release()
    assert bench.state("left") == {"a": 1}
    assert_clean(bench)


def test_an_attempt_in_a_gather_covers_only_its_own_branch():
    async def branch(tx, name, last):
        await step(tx, f"left: put {name}-before 1")
        with suppress(StepError):
            async with tx.attempt():
                await step(tx, f"left: put {name}1 1")
                await tx.gather(step(tx, f"left: put {name}2 1"))
                await step(tx, last)

    async def function(tx, _):
        await tx.gather(branch(tx, "a", "right: need x"), branch(tx, "b", "right: get y"))

    bench = run(function)
    assert list(bench.state("left")) == ["a-before", "b-before", "b1", "b2"]
    assert_clean(bench)


async def awaits_too_late(tx, _):
    with suppress(Abort):
        async with tx.attempt():
            late = step(tx, "left: put a 1")
            raise Abort("NO")
    await late


async def enters_twice(tx, _):
    attempt = tx.attempt()
    for _ in range(2):
        async with attempt:
            await step(tx, "left: put a 1")


async def omits_async(tx, _):
    with tx.attempt():
        await step(tx, "left: put a 1")


@pytest.mark.parametrize(
    ("function", "problem"),
    [(awaits_too_late, "has failed"), (enters_twice, "only once"), (omits_async, "`async with")],
)
def test_misuse_fails_the_flow(function, problem):
    bench = run(function)
    assert bench.said("it") == "E_FLOW_FAILED"
    assert bench.state("left") == {}
    assert problem in bench.outcomes["it"].message


def test_a_call_is_voided_only_once_the_log_says_so():
    async def function(tx, _):
        with suppress(KeyError):
            async with tx.attempt():
                await step(tx, "provider: charge", name="first")
                raise KeyError
        await step(tx, "provider: charge", name="second")

    bench = bench_of(function)
    bench.holds = lambda command: command.step == "first"
    bench.submit("it", it=[])
    bench.is_log_slow = True
    bench.release()
    assert finishes(bench) == {}
    bench.let_log_catch_up()
    assert finishes(bench) == {"first": Kind.ROLLBACK, "second": Kind.COMMIT}
