"""Waits in unit tests, which have no other process to wait for."""

import asyncio
from functools import partial, wraps

import polling
from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop

WAIT_S = 5
until = partial(polling.until, timeout_s=WAIT_S)
async_until = partial(polling.async_until, timeout_s=WAIT_S)


def in_virtual_time(test):
    """Run an `async` test on a simulated clock, so that a busy machine cannot fire its timers."""

    @wraps(test)
    def run(*arguments, **fixtures):
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(test(*arguments, **fixtures))

    return run
