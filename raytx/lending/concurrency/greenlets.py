"""SQLAlchemy's bridge to asynchronous drivers. A Django app need not have SQLAlchemy."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any


def await_only[T](awaitable: Awaitable[T]) -> T:
    from sqlalchemy import util  # noqa: PLC0415

    return util.await_only(awaitable)


async def greenlet_spawn[T](function: Callable[..., T], /, *values: Any, **options: Any) -> T:
    from sqlalchemy import util  # noqa: PLC0415

    return await util.greenlet_spawn(function, *values, **options)


def call_on[T](loop: asyncio.AbstractEventLoop, function: Callable[[], T]) -> T:
    """Call a function that may use `await_only`, in a copy of the current context."""
    if is_on(loop):
        return function()
    outcome: Future[T] = Future()

    async def run() -> None:
        try:
            outcome.set_result(await greenlet_spawn(function))
        except BaseException as error:  # noqa: BLE001 - a SystemExit would stop the loop
            outcome.set_exception(error)

    asyncio.run_coroutine_threadsafe(run(), loop).result()
    return outcome.result()


def in_greenlet() -> bool:
    """Whether the running code may use `await_only`."""
    return sys.modules["greenlet"].getcurrent().parent is not None


def is_on(loop: asyncio.AbstractEventLoop) -> bool:
    try:
        return asyncio.get_running_loop() is loop
    except RuntimeError:
        return False
