"""Knows which asyncio task has started which, and whether one is waiting for another."""

# ruff: noqa: SLF001 - asyncio's call graph has no public names for a task's waiter and callbacks

import asyncio
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextvars import Context, ContextVar, copy_context
from types import FrameType
from typing import Any, Final
from weakref import WeakKeyDictionary

# A task, the task that has started it, and so on.
Lineage = tuple[Any, ...]

_ANCESTORS: Final[WeakKeyDictionary[Any, Lineage]] = WeakKeyDictionary()
_OWNER: Final[ContextVar[Sequence[Any]]] = ContextVar("raytx_task", default=())
# These coroutines wait for tasks through a future of their own.
_WAITING: Final = frozenset({"wait", "wait_for", "TaskGroup.__aexit__"})


def new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    """A loop's task factory. A task with an empty context has left its handler."""
    task = plain_task(loop, work, **options)
    return task if _is_empty(options.get("context")) else _noted(task)


def plain_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(work, loop=loop, **options)


def task_with_threads(create: Callable[..., Any], context: Context | None) -> Any:
    """Create a task whose lineage also applies in the threads that get a copy of its context."""
    if _is_empty(context):
        return create(context=context)
    owner: list[Any] = []
    if context is None:
        context = copy_context()
        context.run(_OWNER.set, owner)
    task = _noted(create(context=context))
    owner.append(task)
    return task


def lineage() -> Lineage:
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = next(iter(_OWNER.get()), None)
    return lineage_of(task)


def lineage_of(task: Any) -> Lineage:
    return (task, *_ANCESTORS.get(task, ())) if task else ()


def unfinished_tasks() -> list[asyncio.Task[Any]]:
    """Return the running task's descendants that have not ended."""
    root = asyncio.current_task()
    return [
        task for task, parents in list(_ANCESTORS.items()) if root in parents and not task.done()
    ]


def is_awaiting(task: Any, line: Lineage) -> bool:
    """Whether a task is suspended until another one, or an ancestor of that one, ends."""
    awaited = task._fut_waiter
    if awaited in line or any(child in line for child in getattr(awaited, "_children", ())):
        return True
    if awaited is None or task not in line:
        return False
    callbacks = [callback for callback, _ in line[line.index(task) - 1]._callbacks or ()]
    if any(getattr(callback, "__qualname__", "").startswith("shield.") for callback in callbacks):
        return True
    codes = (frame.f_code for frame in _frames_of(task) if callbacks)
    return any(code.co_qualname in _WAITING or code.co_name == "_wait_for_one" for code in codes)


def stack_of(task: Any) -> traceback.StackSummary:
    """Return where a suspended task is waiting."""
    return traceback.StackSummary.extract((frame, frame.f_lineno) for frame in _frames_of(task))


def _is_empty(context: Context | None) -> bool:
    return context is not None and not context


def _noted(task: asyncio.Task[Any]) -> asyncio.Task[Any]:
    if parents := lineage():
        _ANCESTORS[task] = tuple(parent for parent in parents if not parent.done())
    return task


def _frames_of(task: Any) -> Iterator[FrameType]:
    coroutine = task.get_coro()
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame
        coroutine = coroutine.cr_await
