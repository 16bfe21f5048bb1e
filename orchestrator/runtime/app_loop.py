"""The event loop to which an app's asyncio clients bind where no other loop is running.

Clients such as those of aiohttp and grpc.aio ask for the running loop when they are constructed.
A service's own process imports the app on the loop of its `async def` handlers. Every other
program that imports the app gets this one, which runs only for `ServiceBench`.
"""

from __future__ import annotations

import asyncio
import atexit
import threading
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterator

T = TypeVar("T")
_running = threading.Lock()


@contextmanager
def with_event_loop() -> Iterator[None]:
    """Let `asyncio.get_running_loop` succeed within the block."""
    # asyncio exports these two functions for implementations of event loops
    if asyncio._get_running_loop() is not None:  # noqa: SLF001
        yield
        return
    asyncio._set_running_loop(_loop())  # noqa: SLF001
    try:
        yield
    finally:
        asyncio._set_running_loop(None)  # noqa: SLF001


def run_on_app_loop(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to its end; like `asyncio.run`, not within a running loop."""
    with _running:
        return _loop().run_until_complete(work)


@cache
def _loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    atexit.register(loop.close)
    return loop
