"""Drives an app's coroutine directly, with a time limit and without access to an event loop."""

import asyncio
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextvars import Context
from inspect import CO_ASYNC_GENERATOR
from types import CodeType, FrameType
from typing import Any, NoReturn

import msgspec

from raytx.app_code.import_path import source_file_of
from raytx.app_code.time_limit import CALL_S_MAX, TimeLimit, TookTooLongError

ASYNCIO_IN_A_FLOW = (
    "a flow cannot use asyncio: write tx.gather instead of asyncio.gather, tx.sleep instead "
    "of asyncio.sleep, and put I/O into a service"
)


class CallSite(msgspec.Struct, frozen=True, gc=False):
    code: CodeType
    # The bytecode offset of the call. The line number is looked up only to report an error.
    offset: int

    @property
    def line(self) -> int | None:
        return next(line for _, end, line in self.code.co_lines() if self.offset < end)

    def __str__(self) -> str:
        return f"{source_file_of(self.code.co_filename)}, line {self.line}, in {self.code.co_name}"


def caller_site() -> CallSite:
    """Return the call site of the function that calls `caller_site`."""
    frame = sys._getframe(2)  # noqa: SLF001 - `inspect` would create an object for each frame
    return CallSite(frame.f_code, frame.f_lasti)


def calling_generator() -> FrameType | None:
    """Return the frame of the innermost async generator of a flow that has led to this call.

    A generator that implements a context manager does not count. The frame has an `f_back` only
    while the generator runs.
    """
    frame = sys._getframe(1)  # noqa: SLF001
    while (caller := frame.f_back) is not None and frame.f_code is not NoEventLoop.run.__code__:
        if frame.f_code.co_flags & CO_ASYNC_GENERATOR and caller.f_code.co_name != "__aenter__":
            return frame
        frame = caller
    return None


def unfinished(coroutines: Iterable[Any]) -> list[Coroutine[Any, Any, Any]]:
    return [coroutine for coroutine in coroutines if coroutine.cr_frame is not None]


def frames_of(awaitables: Iterable[Any]) -> Iterator[FrameType]:
    for outer in awaitables:
        one = outer
        while frame := getattr(one, "cr_frame", None) or getattr(one, "gi_frame", None):
            yield frame
            one = getattr(one, "cr_await", None) or getattr(one, "gi_yieldfrom", None)


def describe_interruption(error: BaseException) -> str:
    """Explain why a flow was interrupted; "" for any other error."""
    if not isinstance(error, TookTooLongError):
        return ""
    return (
        "the flow was interrupted because it did not reach its next step or wait"
        f"{error.where}: end the loop, catch StepError or WaitTimeout instead of using "
        f"a bare `except:`, and move work that takes over {CALL_S_MAX:g} s of CPU into a service"
    )


class NoEventLoop:
    """Stands in for the running event loop, and calls `refuse` on any use.

    With the real loop, `asyncio.gather` in a flow would start tasks in the shard's process, and
    errors in those tasks would terminate the process.

    Attributes:
        seconds: the time limit of each call.
    """

    __slots__ = ("_limit", "_refuse", "seconds")

    def __init__(self, refuse: Callable[[str], NoReturn], limit: TimeLimit, seconds: float) -> None:
        self._refuse = refuse
        self._limit = limit
        self.seconds = seconds

    def run[T](self, context: Context, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in a context; raises `TookTooLongError` if it does not return in time."""
        running = asyncio._get_running_loop()  # noqa: SLF001 - asyncio exports both for loops
        hooks = sys.get_asyncgen_hooks()
        # Disable the real event loop's hooks, because they would start tasks on that loop to close
        # the app's async generators.
        sys.set_asyncgen_hooks(None, None)
        asyncio._set_running_loop(self)  # type: ignore[arg-type]  # noqa: SLF001
        try:
            result: T = self._limit.call(self.seconds, context.run, function, *arguments)
            return result
        finally:
            asyncio._set_running_loop(running)  # noqa: SLF001
            sys.set_asyncgen_hooks(*hooks)

    def create_task(self, coroutine: Any, **_: Any) -> NoReturn:
        # Close the coroutine, or Python would warn that it was never awaited.
        coroutine.close()
        self._refuse(ASYNCIO_IN_A_FLOW)

    def __getattr__(self, _: str) -> NoReturn:
        self._refuse(ASYNCIO_IN_A_FLOW)
