"""The event loop on which `async def` handlers and asynchronous drivers run.

All lanes of a process share it, because the app's clients and locks each belong to one loop.
"""

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache
from typing import Final, TypeVar

from sqlalchemy.util import greenlet_spawn

T = TypeVar("T")

_STARTING: Final = threading.Lock()
_NAME: Final = "database-handlers"


def call_on_loop(function: Callable[[], T]) -> T:
    """Call a function that may use SQLAlchemy's `await_only`, in a copy of the current context."""
    if is_on_loop():
        return function()
    outcome: Future[T] = Future()

    async def run() -> None:
        try:
            outcome.set_result(await greenlet_spawn(function))
        except BaseException as error:  # noqa: BLE001 - a SystemExit would stop the loop
            outcome.set_exception(error)

    with _STARTING:
        loop = _loop_of(os.getpid())
    asyncio.run_coroutine_threadsafe(run(), loop).result()
    return outcome.result()


def is_on_loop() -> bool:
    return threading.current_thread().name == _NAME


@cache
def _loop_of(_process: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.SelectorEventLoop()
    threading.Thread(target=loop.run_forever, name=_NAME, daemon=True).start()
    return loop
