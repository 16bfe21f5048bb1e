"""A shared call outlives its callers, and only those who still wait for it hear of its failure."""

import asyncio

import pytest

from raytx.rpc.transport import SharedCall


async def failure_after_a_cancel(other_callers):
    """Return what the other callers get, and what reaches the loop's handler, which is fatal."""
    uncaught = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: uncaught.append(context))
    has_begun = asyncio.Event()
    may_fail = asyncio.Event()

    async def call():
        has_begun.set()
        await may_fail.wait()
        raise ConnectionError

    shared = SharedCall(call)
    impatient, *others = [asyncio.create_task(shared.result()) for _ in range(1 + other_callers)]
    await has_begun.wait()
    impatient.cancel()
    await asyncio.wait([impatient])
    may_fail.set()
    await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})
    return [type(other.exception()) for other in others], uncaught


@pytest.mark.parametrize("other_callers", [0, 2])
def test_a_failure_after_a_callers_cancel_is_not_uncaught(other_callers):
    errors, uncaught = asyncio.run(failure_after_a_cancel(other_callers))
    assert errors == [ConnectionError] * other_callers
    assert uncaught == []
