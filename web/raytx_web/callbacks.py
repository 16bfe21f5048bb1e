"""Holds the app's callbacks and background tasks back until the flow has committed."""

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial, wraps
from inspect import isawaitable
from typing import Any, Final

from .lending import patches
from .lending.loan import LOAN, Loan
from .lending.watched_threads import LISTENER, WATCHED, refuse_abandoned_work

# The SQLAlchemy sessions that the running callbacks have used.
USED_SESSIONS: Final[ContextVar[set[Any] | None]] = ContextVar("raytx_sessions", default=None)
# A loop keeps only weak references to its tasks.
_TASKS: Final[set[asyncio.Future[Any]]] = set()


def after_commit(function: Callable[[], object]) -> None:
    """Call a function once the current flow has committed, or at once outside a flow.

    The function is dropped if the flow aborts or runs the request again, and is lost if the process
    is killed before the commit. An exception in a function that was held back is only logged.

    Args:
        function: takes no arguments. It may be `async def`; outside a flow, it then runs as a task.
    """
    if not callable(function):
        raise TypeError(
            f"after_commit needs a function, not a {type(function).__name__}: write "
            "after_commit(lambda: send(email))"
        )
    if (watched := WATCHED.get()) and watched.is_abandoned:
        refuse_abandoned_work()
    if loan := _current_loan():
        loan.current()
        context = _without_loan()
        if loan.orm:
            context.run(loan.orm.keep_objects)
        loop = loan.line[0].get_loop() if loan.line else running_loop()
        loan.callbacks.append(partial(_call_in, context, loop, function))
        return
    result = function()
    if not isawaitable(result):
        return
    if running_loop():
        task = asyncio.ensure_future(result)
        _TASKS.add(task)
        task.add_done_callback(_TASKS.discard)
    else:
        asyncio.run(_awaited(result))


def hold_background_tasks() -> None:
    """Hook into the background tasks of the frameworks that the app has imported."""
    for name in ("starlette.background", "litestar.background_tasks"):
        if module := sys.modules.get(name):
            _hook_into(module)


@cache
def _hook_into(module: Any) -> None:
    def held(own: Callable[[Any], Any]) -> Callable[[Any], Any]:
        @wraps(own)
        async def call(task: Any) -> None:
            if LOAN.get() is None:
                await own(task)
            elif getattr(task, "tasks", True):
                after_commit(partial(own, task))

        return call

    for name in ("BackgroundTask", "BackgroundTasks"):
        own_call = getattr(module, name).__call__
        patches.install(f"{module.__name__}:{name}.__call__", held(own_call))


def _variables() -> list[ContextVar[Loan | None]]:
    """The same code may also run in a handler of a `DatabaseService`, with raytx's own loan."""
    names = (("raytx.lending.loan", "LOAN"), ("raytx.lending.watched_threads", "WATCHED"))
    of_raytx = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return [LOAN, WATCHED, *filter(None, of_raytx)]


def _current_loan() -> Loan | None:
    loans = (variable.get() for variable in _variables())
    # A thread may outlive the request that has started it, and then work for others.
    return LOAN.get() or next(
        (one for one in loans if one and one.mentions and not one.has_ended), None
    )


def _without_loan() -> Context:
    context = copy_context()
    for variable in _variables():
        context.run(variable.set, None)
    return context


def _call_in(
    context: Context, loop: asyncio.AbstractEventLoop | None, function: Callable[[], object]
) -> None:
    context.run(USED_SESSIONS.set, USED_SESSIONS.get())
    context.run(LISTENER.set, LISTENER.get())
    result = context.run(function)
    if not isawaitable(result):
        return
    if loop and loop.is_running():
        context.run(asyncio.run_coroutine_threadsafe, _awaited(result), loop).result()
    else:
        context.run(asyncio.run, _awaited(result))


async def _awaited(awaitable: Any) -> None:
    await awaitable


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
