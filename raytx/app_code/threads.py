"""Looks at other threads, and makes them run a function or raise an exception."""

from __future__ import annotations

import ctypes
import sys
import threading
from collections.abc import Callable, Iterable
from functools import partial
from types import FrameType
from typing import Any, Final

from raytx.lending.concurrency.thread_stacks import stack_of

DEBUGGERS: Final = ("bdb", "pydevd", "_pydevd")
Function = Callable[[], None]


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def has_debugger() -> bool:
    """Return whether a debugger has been imported."""
    return any(map(sys.modules.__contains__, DEBUGGERS))


def is_in_debugger(threads: Iterable[int]) -> bool:
    """Return whether a debugger is running in any of the threads with these idents."""
    others = set(threads) - {threading.get_ident()}
    return any(
        module_of(frame).startswith(DEBUGGERS) for ident in others for frame in stack_of(ident)
    )


def interrupt_thread(thread: int, error: type[BaseException]) -> None:
    """Raise an exception in another thread, wherever it is. Use this only to end the thread."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(error))


def caller_in_this_thread() -> Callable[[Function], None]:
    """Return a function with which other threads can make this one call a function soon."""
    return partial(_call_when_monitored, threading.get_ident())


def _call_when_monitored(thread: int, function: Function) -> None:
    monitoring = sys.monitoring
    events = sys.monitoring.events
    wanted = events.LINE, events.JUMP, events.PY_START

    def on_event(*_: Any) -> None:
        if threading.get_ident() == thread:
            monitoring.set_events(tool, 0)
            monitoring.free_tool_id(tool)
            function()

    # The other tool ids are reserved. If both are busy, the caller's next attempt gets one.
    for tool in 3, 4:
        if monitoring.get_tool(tool) is None:
            monitoring.use_tool_id(tool, "raytx")
            for event in wanted:
                monitoring.register_callback(tool, event, on_event)
            monitoring.set_events(tool, sum(wanted))
            return
