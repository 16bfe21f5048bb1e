"""Keeps a flow's request from waiting for the threads that an ASGI app shares among all requests.

All of those threads may be waiting for a row that the flow's request has locked.
"""

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any, Final

from .lending import patches
from .lending.loan import LOAN

# How long a job waits for the loop's default executor, which the app may have customized.
_QUEUED_S_MAX: Final = 0.1
_LIMITER: Final[ContextVar[Any]] = ContextVar("raytx_limiter", default=None)
_SPARE: Final[ContextVar[Executor | None]] = ContextVar("raytx_executor", default=None)


def use_own_threads() -> None:
    """Give the current task and its descendants their own thread limits."""
    _SPARE.set(ThreadPoolExecutor(thread_name_prefix="raytx-request"))
    if to_thread := sys.modules.get("anyio.to_thread"):
        _hook_into_anyio(to_thread)
        usual = to_thread.current_default_thread_limiter()
        _LIMITER.set(sys.modules["anyio"].CapacityLimiter(usual.total_tokens))


def hook_into_executor(loop: asyncio.AbstractEventLoop) -> None:
    # A compiled loop may take no attributes.
    getattr(loop, "__dict__", {})["run_in_executor"] = partial(
        _run_in_executor, loop.run_in_executor
    )


def fulfil(outcome: Future[Any], job: Callable[[], object]) -> None:
    try:
        outcome.set_result(job())
    except BaseException as error:  # noqa: BLE001 - the caller gets it
        outcome.set_exception(error)


@cache
def _hook_into_anyio(to_thread: Any) -> None:
    own = to_thread.run_sync

    @wraps(own)
    async def run_sync(*values: Any, **options: Any) -> Any:
        if LOAN.get() and options.get("limiter") is None:
            options["limiter"] = _LIMITER.get()
        return await own(*values, **options)

    patches.install("anyio.to_thread:run_sync", run_sync)


def _run_in_executor(
    own: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *values: Any
) -> Any:
    spare = _SPARE.get() if executor is None and LOAN.get() else None
    if not spare:
        return own(executor, func, *values)
    outcome = Future[Any]()
    is_taken = threading.Lock()

    def run_once() -> None:
        if is_taken.acquire(blocking=False) and outcome.set_running_or_notify_cancel():
            fulfil(outcome, partial(func, *values))

    loop = own(None, run_once).get_loop()
    loop.call_later(_QUEUED_S_MAX, lambda: is_taken.locked() or own(spare, run_once))
    return asyncio.wrap_future(outcome, loop=loop)
