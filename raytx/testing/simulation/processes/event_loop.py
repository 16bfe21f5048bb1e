"""The event loop of a simulated process: its callbacks and timers are events of the cluster."""

from __future__ import annotations

import asyncio
from asyncio import events
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from math import ceil
from typing import Any, NoReturn, Protocol

from raytx.actors.runtime.under_test.blocked_connections import blocked_in_process, outside_call
from raytx.application.app_loop import as_running

# One event leads to this many callbacks only if they schedule each other without end.
CALLBACKS_MAX = 1_000_000


class EndlessLoopError(Exception):
    """Callbacks have kept a process busy, so its clock cannot advance. The argument is the last."""


class Timed(Protocol):
    """A process with a simulated clock."""

    @property
    def now_ms(self) -> int: ...

    def after(self, delay_ms: int, action: Callable[[], None]) -> None: ...


class _Handle(asyncio.TimerHandle):
    """A scheduled callback. This class is cheaper to create than asyncio's own handle."""

    __slots__ = ("arguments", "at_s", "callback", "context")

    def __init__(
        self, callback: Callable[..., Any], arguments: tuple[Any, ...], context: Context | None
    ) -> None:
        self.callback: Callable[..., Any] | None = callback
        self.arguments = arguments
        self.context = context
        self.at_s = 0.0

    def __repr__(self) -> str:
        return f"_Handle({self.callback})"

    def cancel(self) -> None:
        self.callback = None
        self.arguments = ()

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self.at_s


class SimulatedLoop(asyncio.AbstractEventLoop):
    """Runs the callbacks of one process in simulated time, without any real network access."""

    def __init__(self, process: Timed) -> None:
        self.process = process
        self.tasks: set[asyncio.Task[Any]] = set()
        # Whether an external call is running. The library that makes the call may open connections
        # from another thread.
        self.blocks_connections = False
        self._ready: deque[_Handle] = deque()

    def run(self, callback: Callable[..., Any], *arguments: Any) -> None:
        """Call a function as this process, then run all callbacks that become ready."""
        self._run(_Handle(callback, arguments, None))

    def _run(self, handle: _Handle) -> None:
        if handle.callback is None:
            return
        if self.blocks_connections:
            with blocked_in_process():
                self._run_ready(handle)
        else:
            self._run_ready(handle)

    def _run_ready(self, handle: _Handle) -> None:
        if events._get_running_loop() is not None:  # noqa: SLF001 - for event loops
            # Hide any other running loop, such as that of an async test.
            with as_running(None):
                self._run_ready(handle)
            return
        ready = self._ready
        count = 0
        ready.append(handle)
        events._set_running_loop(self)  # noqa: SLF001
        try:
            while ready:
                handle = ready.popleft()
                callback = handle.callback
                context = handle.context
                if callback is None:
                    continue
                if (count := count + 1) > CALLBACKS_MAX:
                    # The owner of a task's callback is the task, which shows its coroutine's line.
                    raise EndlessLoopError(getattr(callback, "__self__", callback))
                if context is None:
                    callback(*handle.arguments)
                else:
                    context.run(callback, *handle.arguments)
        finally:
            events._set_running_loop(None)  # noqa: SLF001

    def time(self) -> float:
        return self.process.now_ms / 1_000

    def call_soon[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """Queue a function behind the ready callbacks. Call this only from within `run`."""
        handle = _Handle(callback, args, context)
        self._ready.append(handle)
        return handle

    # The simulation has only one thread.
    call_soon_threadsafe = call_soon

    def call_later[*Ts](
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = _Handle(callback, args, context)
        # Times are sums of floats, so a whole number of ms may come out slightly too large.
        delay_ms = max(ceil(delay * 1_000 - 1e-3), int(delay > 0))
        handle.at_s = self.time() + delay
        self.process.after(delay_ms, partial(self._run, handle))
        return handle

    def call_at[*Ts](
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self, coro: Any, *, name: str | None = None, context: Context | None = None, **options: Any
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, name=name or "task", context=context, **options)
        self.tasks.add(task)
        return task

    def cancel_all(self) -> None:
        """Unwind the tasks of a dead process, without running its other callbacks."""
        tasks = self.tasks
        self.tasks = set()
        for task in tasks:
            if not task.done() and (coroutine := task.get_coro()):
                # The app's code may raise anything in a `finally`.
                with suppress(Exception):
                    coroutine.close()
        self._ready.clear()

    def set_exception_handler(self, handler: Any) -> None:
        """Ignore the handler, because the cluster reports every callback error as a violation."""

    def run_in_executor[*Ts, T](
        self, executor: Any, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        """Call a function at once, since simulated processes have no threads."""
        del executor
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)
        return future

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        """Return True: the loop ends with its process."""
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore reports about tasks, because the tasks of a killed process never finish."""

    async def getaddrinfo(self, host: Any, port: Any, **_: Any) -> NoReturn:
        raise outside_call((host, port))

    async def create_connection(  # type: ignore[override]
        self, _: Any, host: Any = None, port: Any = None, **__: Any
    ) -> NoReturn:
        raise outside_call((host, port))

    async def create_unix_connection(  # type: ignore[override]
        self, _: Any, path: Any = None, **__: Any
    ) -> NoReturn:
        raise outside_call(path)

    async def create_datagram_endpoint(  # type: ignore[override]
        self, _: Any, local_addr: Any = None, remote_addr: Any = None, **__: Any
    ) -> NoReturn:
        raise outside_call(remote_addr or local_addr)

    async def sock_connect(self, _: Any, address: Any) -> NoReturn:
        raise outside_call(address)
