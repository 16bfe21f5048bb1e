"""The event loop to which an app's asyncio clients bind, and on which its handlers later run.

An app is imported like any Python module, with no loop running, so it may call `asyncio.run`.
Meanwhile this loop is the thread's current one, which is enough for clients such as grpc.aio.
Others, such as aiohttp, insist on a running loop. Code that fails for this reason is run a second
time, with the loop marked as running.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from typing import Any, TypeVar

T = TypeVar("T")
_lock = threading.RLock()
# This list holds at most one loop.
_loops: list[asyncio.AbstractEventLoop] = []
# The loops inherited from parent processes. Closing one would also unregister its sockets in the
# parent.
_inherited: list[asyncio.AbstractEventLoop] = []


def call_with_app_loop(work: Callable[[], T]) -> T:
    """Call an app's setup code; a loop that is running in this thread is hidden from it."""
    with _as_current(), as_running(None):
        try:
            return work()
        except RuntimeError as error:
            if str(error) != "no running event loop":
                raise
    with _as_current(), as_running(_app_loop()):
        return work()


def with_app_loop(constructor: Callable[..., None]) -> Callable[..., None]:
    """Decorate a constructor; if a loop is running already, its clients bind to that one."""

    @wraps(constructor)
    def construct(*args: Any, **kwargs: Any) -> None:
        work = partial(constructor, *args, **kwargs)
        return work() if asyncio._get_running_loop() else call_with_app_loop(work)  # noqa: SLF001

    return construct


def run_on_app_loop(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion; like `asyncio.run`, not within a running loop."""
    with _lock:
        return _app_loop().run_until_complete(work)


def take_app_loop() -> asyncio.AbstractEventLoop:
    """Hand the loop over to the caller, who runs and closes it."""
    with _lock:
        _app_loop()
        return _loops.pop()


def _app_loop() -> asyncio.AbstractEventLoop:
    with _lock:
        # The app may have closed its current loop, or may run it in a thread of its own.
        if not _loops or _loops[0].is_closed() or _loops[0].is_running():
            _loops[:] = [asyncio.new_event_loop()]
        return _loops[0]


@contextmanager
def _as_current() -> Iterator[None]:
    """Make a loop current. It stays current if none was, as setting None stops loop creation."""
    before, loop = _current_loop(), _app_loop()
    asyncio.set_event_loop(loop)
    try:
        yield
    finally:
        if before not in (None, loop):
            asyncio.set_event_loop(before)


def _current_loop() -> asyncio.AbstractEventLoop | None:
    with suppress(RuntimeError, AttributeError):
        if sys.version_info >= (3, 14):
            return asyncio.get_event_loop()
        # Up to Python 3.13, `get_event_loop` would create a loop that nobody closes.
        return asyncio.get_event_loop_policy()._local._loop  # type: ignore[attr-defined, no-any-return]  # noqa: SLF001
    return None


@contextmanager
def as_running(loop: asyncio.AbstractEventLoop | None) -> Iterator[None]:
    """Mark a loop as this thread's running one, and hide the task that is running now."""
    # asyncio exports these functions for implementations of event loops.
    before = asyncio._get_running_loop()  # noqa: SLF001
    # Since Python 3.14, a thread has one current task for all its loops.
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
    """Replace the inherited loop, or the processes would consume each other's wake-ups."""
    if _loops:
        _inherited.append(_loops.pop())
        # Newer Pythons have already forgotten the parent's current loop.
        if _current_loop() in (None, _inherited[-1]):
            _loops.append(asyncio.new_event_loop())
            asyncio.set_event_loop(_loops[0])


os.register_at_fork(after_in_child=_replace_after_fork)


@atexit.register
def _close() -> None:
    if _loops and not _loops[0].is_running():
        _loops[0].close()
