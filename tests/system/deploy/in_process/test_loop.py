"""The loop that all actors share keeps none of them alive."""

import asyncio
import gc
import weakref
from contextvars import Context

from raytx.deploy.in_process.loop import LIFETIME, DebuggerClock, Lifetime, SharedLoop


def test_an_ended_actor_that_refers_to_its_task_is_freed():
    loop = SharedLoop(DebuggerClock(set), Context())

    async def live():
        owner = Lifetime()
        context = Context()
        context.run(LIFETIME.set, owner)
        owner.task = loop.create_task(asyncio.sleep(0), context=context)
        await owner.task
        return weakref.ref(owner)

    try:
        ended = asyncio.run_coroutine_threadsafe(live(), loop).result()
    finally:
        loop.finish()
        loop.thread.join()
    gc.collect()
    assert ended() is None
