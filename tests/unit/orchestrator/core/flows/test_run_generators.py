"""An attempt that spans a generator's `yield` never undoes a step of a commit unnoticed."""

from contextlib import aclosing, asynccontextmanager, suppress

import pytest

from raytx import Abort, StepError
from raytx.wire.messages import Kind
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, add, ship, stock, take


@asynccontextmanager
async def trying(tx):
    with suppress(Abort):
        async with tx.attempt():
            yield


async def seats(tx, *, regrets=False):
    async with trying(tx), tx.attempt():
        yield await take(tx)
        if regrets:
            raise Abort("TOO_DEAR")


async def keeps_the_generator(tx, _):
    candidates = seats(tx)
    await anext(candidates)
    await add(tx)


async def keeps_it_in_a_cycle(tx, _):
    cycle = [seats(tx)]
    cycle.append(cycle)
    await anext(cycle[0])
    await ship(tx)


async def drops_the_generator(tx, _):
    async for _seat in seats(tx):
        break


async def closes_the_generator(tx, _):
    async with aclosing(seats(tx)) as candidates:
        await anext(candidates)
        await ship(tx)


async def leaves_it_in_a_branch(tx, _):
    await tx.gather(drops_the_generator(tx, _), ship(tx))


async def loses_a_mail_to_a_later_failure(tx, _):
    async for _seat in seats(tx, regrets=True):
        tx.after_commit(stock.perform_mail, Number())


async def catches_a_failure_after_a_step(tx, _):
    with suppress(StepError):
        async for _seat in seats(tx):
            await ship(tx)
            await ship(tx, -1)


@pytest.mark.parametrize(
    "function",
    [
        keeps_the_generator,
        keeps_it_in_a_cycle,
        drops_the_generator,
        closes_the_generator,
        leaves_it_in_a_branch,
        loses_a_mail_to_a_later_failure,
        catches_a_failure_after_a_step,
    ],
)
def test_a_flow_that_would_lose_a_step_fails_and_names_the_attempt(function):
    bench = FlowBench(function)
    outcome = bench.answers[bench.submit()]
    assert outcome.code == "E_FLOW_FAILED"
    assert bench.steps(Kind.COMMIT) == []
    assert "left this tx.attempt open" in outcome.message
    assert __file__ in outcome.message


async def exhausts_the_generator(tx, _):
    async for _seat in seats(tx):
        await ship(tx)


async def fails_in_a_context_manager(tx, _):
    async with trying(tx):
        await take(tx)
        raise Abort("TOO_DEAR")
    await ship(tx)


async def fails_an_outer_attempt(tx, _):
    async with trying(tx):
        await closes_the_generator(tx, _)
        raise Abort("TOO_DEAR")


async def falls_back_after_its_only_step(tx, _):
    try:
        async for _seat in seats(tx):
            await ship(tx, -1)
    except StepError:
        await ship(tx)


async def exhausts_it_in_a_branch(tx, _):
    async def branch():
        await anext(candidates, None)
        await fails_in_a_context_manager(tx, _)

    candidates = seats(tx)
    await anext(candidates)
    await tx.gather(branch(), ship(tx, name="sibling"))


@pytest.mark.parametrize(
    ("function", "commits"),
    [
        (exhausts_the_generator, {"take", "ship"}),
        (fails_in_a_context_manager, {"ship"}),
        (fails_an_outer_attempt, set()),
        (falls_back_after_its_only_step, {"ship.2"}),
        (exhausts_it_in_a_branch, {"take", "sibling", "ship"}),
    ],
)
def test_a_flow_that_loses_nothing_commits(function, commits):
    bench = FlowBench(function)
    assert bench.said(bench.submit()) == ("COMMITTED", "")
    assert set(bench.steps(Kind.COMMIT)) == commits
