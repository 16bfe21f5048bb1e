"""The event loop that an app's asyncio clients bind to, and that later runs the app's handlers.

An app is imported like any Python module, with no loop running, so the app may call `asyncio.run`.
During the import, the app loop is the thread's current loop, which is enough for clients such as
grpc.aio. Other clients, such as aiohttp, require a running loop. Code that fails for lack of a
running loop is run a second time, with the app loop marked as running.

The app loop is current only during that import and in the constructors of services. The program
must never get it from asyncio as a loop of its own, because raytx runs it in another thread.

Code that needs the second run cannot also call `asyncio.run`, which fails while a loop is running.
A synchronous handler must not run the app loop itself.
"""

from __future__ import annotations

import asyncio
import atexit
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from typing import Any

from raytx.lending.concurrency.forks import after_fork

_lock = threading.RLock()
# This list holds at most one loop.
_loops: list[asyncio.AbstractEventLoop] = []
# This list holds the app loop while an in-process deployment runs that loop in a thread.
_lent: list[asyncio.AbstractEventLoop] = []
# The loops inherited from parent processes. They are kept open, because closing an inherited loop
# would also unregister its sockets in the parent.
_inherited: list[asyncio.AbstractEventLoop] = []


def call_with_app_loop[T](work: Callable[[], T]) -> T:
    """Call an app's setup code, hiding any event loop that is running in this thread."""
    with _as_current(), as_running(None):
        try:
            return work()
        except RuntimeError as error:
            if str(error) != "no running event loop":
                raise
    with _as_current(), as_running(_app_loop()):
        return work()


def with_app_loop(constructor: Callable[..., None]) -> Callable[..., None]:
    """Decorate a constructor so that its clients bind to the app loop, unless a loop is running."""

    @wraps(constructor)
    def construct(*args: Any, **kwargs: Any) -> None:
        work = partial(constructor, *args, **kwargs)
        return work() if asyncio._get_running_loop() else call_with_app_loop(work)  # noqa: SLF001

    return construct


def run_on_app_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion. Like `asyncio.run`, this cannot be used in a running loop."""
    with _lock:
        if not _lent:
            return _app_loop().run_until_complete(work)
        running = asyncio.run_coroutine_threadsafe(work, _lent[0])
    return running.result()


def take_app_loop() -> asyncio.AbstractEventLoop:
    """Hand the app loop over to the caller, which must run and close the loop."""
    with _lock:
        if _lent:
            return _new_loop()
        _app_loop()
        return _loops.pop()


def lend_app_loop() -> asyncio.AbstractEventLoop:
    """Let the caller run the app loop until `return_app_loop`. New clients still bind to it."""
    with _lock:
        _lent[:] = [_app_loop()]
        return _lent[0]


def return_app_loop() -> None:
    with _lock:
        _lent.clear()


def _app_loop() -> asyncio.AbstractEventLoop:
    with _lock:
        if _lent:
            return _lent[0]
        # The app may have closed its current loop, or may run it in a thread of its own.
        if not _loops or _loops[0].is_closed() or _loops[0].is_running():
            _loops[:] = [_new_loop()]
        return _loops[0]


def _new_loop() -> asyncio.AbstractEventLoop:
    """Avoid uvloop, which hides whether the app has given the loop a default executor."""
    return asyncio.SelectorEventLoop()


@contextmanager
def _as_current() -> Iterator[None]:
    """Make the app loop current, and afterwards restore the previous loop if there was one."""
    before = _current_loop()
    loop = _app_loop()
    asyncio.set_event_loop(loop)
    try:
        yield
    finally:
        asyncio.set_event_loop(before)


def _current_loop() -> asyncio.AbstractEventLoop | None:
    with suppress(RuntimeError):
        return asyncio.get_event_loop()
    return None


@contextmanager
def as_running(loop: asyncio.AbstractEventLoop | None) -> Iterator[None]:
    """Mark a loop as this thread's running one, and hide the task that is running now."""
    # asyncio exports these functions for implementations of event loops.
    before = asyncio._get_running_loop()  # noqa: SLF001
    # A thread has one current task for all its loops.
    task = asyncio.current_task(before) if before is not None else None
    if before is not None and task is not None:
        asyncio._leave_task(before, task)  # noqa: SLF001
    asyncio._set_running_loop(loop)  # noqa: SLF001
    try:
        yield
    finally:
        asyncio._set_running_loop(before)  # noqa: SLF001
        if before is not None and task is not None:
            asyncio._enter_task(before, task)  # noqa: SLF001


def _replace_after_fork() -> None:
    """Replace the inherited loop, so that parent and child do not consume each other's wake-ups."""
    _lent.clear()
    if _loops:
        _inherited.append(_loops.pop())


after_fork(_replace_after_fork)


@atexit.register
def _close() -> None:
    if _loops and not _loops[0].is_running():
        _loops[0].close()
