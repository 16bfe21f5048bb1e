"""The event loop on which `async def` handlers and asynchronous drivers run.

All lanes of a process share it, because the app's clients and locks each belong to one loop.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Generator
from functools import cache, partial
from types import coroutine
from typing import Any, Final

from raytx.app_code import cpu_limit
from raytx.app_code.time_limit import TookTooLongError
from raytx.lending.concurrency.app_tasks import new_task
from raytx.rpc.service_pools import ServiceExecutor

_STARTING: Final = threading.Lock()
_NAME: Final = "database-handlers"


def handler_loop() -> asyncio.AbstractEventLoop:
    with _STARTING:
        return _loop_of(os.getpid())


async def with_time_limit[T](query: Awaitable[T]) -> T:
    """Await a query. The limit of the thread that waits for it does not reach this loop."""
    seconds = cpu_limit.WAIT_S_MAX
    where = ""
    try:
        async with asyncio.timeout(seconds) as limit:
            return await _interruptible(query.__await__(), seconds)
    except TookTooLongError as error:
        where = error.where
    except TimeoutError:
        if not limit.expired():
            raise
    raise TimeoutError(f"it took longer than {seconds:g} s{where}: make it read less")


@coroutine
def _interruptible[T](steps: Generator[Any, Any, T], seconds: float) -> Generator[Any, Any, T]:
    """Drive a coroutine, and limit the time between two of its waits."""
    resume = partial(steps.send, None)
    while True:
        try:
            awaited = cpu_limit.thread_limit().call(seconds, resume)
        except StopIteration as stop:
            result: T = stop.value
            return result
        try:
            resume = partial(steps.send, (yield awaited))
        except BaseException as error:  # noqa: BLE001 - the coroutine handles its cancellation
            resume = partial(steps.throw, error)


@cache
def _loop_of(_process: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.SelectorEventLoop()
    loop.set_task_factory(new_task)
    # The in-process mode looks for a debugger in threads with this name.
    loop.set_default_executor(ServiceExecutor(_NAME))
    threading.Thread(target=loop.run_forever, name=_NAME, daemon=True).start()
    return loop
