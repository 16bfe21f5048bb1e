"""The time limits of calls, which share one timer."""

import asyncio

from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop
from raytx.rpc.bundling import Deadlines


def expiries(script) -> dict[str, float]:
    """Run `script(add, deadlines)`, and return when each of its futures expired."""
    names = {}
    found = {}

    async def run() -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        deadlines = Deadlines(lambda one: found.update({names[one]: loop.time() - began_s}))

        def add(name, timeout_s):
            names[future := loop.create_future()] = name
            deadlines.add(future, timeout_s)
            return future

        await script(add, deadlines)
        await asyncio.sleep(100)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(run())
    return {name: round(at_s) for name, at_s in found.items()}


def test_each_future_expires_at_its_own_time() -> None:
    async def script(add, _deadlines) -> None:
        add("long", 30)
        add("short", 3)
        await asyncio.sleep(10)
        add("later", 30)

    assert expiries(script) == {"short": 3, "long": 30, "later": 40}


def test_a_future_that_is_done_or_discarded_does_not_expire() -> None:
    async def script(add, deadlines) -> None:
        deadlines.discard(add("discarded", 1))
        add("done", 2).set_result(None)
        await asyncio.sleep(5)
        add("after a pause", 1)

    assert expiries(script) == {"after a pause": 6}
