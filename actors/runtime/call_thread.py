"""The event loop, in a thread of its own, on which a service's calls to the outside run."""

from __future__ import annotations

import asyncio
import sys
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raytx.orchestrator.runtime.app_loop import take_app_loop
from raytx.orchestrator.telemetry.watchdog import LoopProbe

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine


# A loop that has no turn for so long is blocked
TURN_S_MAX = 0.2
# How long `close` waits for the thread
CLOSE_S_MAX = 2.0


class CallThread:
    """Runs coroutines of the app; a library that blocks holds up these calls and nothing else.

    The thread starts with the first call. A call runs in a copy of its caller's context.

    Args:
        name: the thread's.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._probe: LoopProbe | None = None

    @property
    def ident(self) -> int:
        """The thread's ident; 0 before the first call."""
        # `close` may run at the same time
        thread = self._thread
        return thread.ident or 0 if thread else 0

    def progress(self) -> object:
        """For the watchdog: None while the loop takes turns, otherwise what it is waited for."""
        return self._probe.progress() if self._probe else None

    async def run(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Return what the coroutine returns; if this is cancelled, the coroutine is too."""
        if self._loop is None:
            self._loop = take_app_loop()
            self._probe = LoopProbe(self._loop)
            self._thread = threading.Thread(
                target=_serve, args=(self._loop,), name=self._name, daemon=True
            )
            self._thread.start()
        returned, error = await asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(_caught(call), self._loop)
        )
        if error is None:
            return returned
        try:
            raise error
        finally:
            # The error refers to this frame
            del error

    async def blocked_at(self) -> str:
        """File and line at which a library blocks the loop; "" if the loop takes turns."""
        if self._loop is None or self._thread is None:
            return ""
        turn = asyncio.run_coroutine_threadsafe(asyncio.sleep(0), self._loop)
        try:
            await asyncio.wait_for(asyncio.wrap_future(turn), TURN_S_MAX)
        except TimeoutError:
            frame = sys._current_frames().get(self._thread.ident or 0)  # noqa: SLF001 - the documented way to another thread's frames
            if frame is not None:
                return f"{frame.f_code.co_filename}, line {frame.f_lineno}"
        return ""

    def close(self) -> None:
        """Stop the thread, if there is one; its calls are cancelled already."""
        if self._loop is not None and self._thread is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)
            # A library may block it for ever
            self._thread.join(CLOSE_S_MAX)
            self._loop = self._thread = None


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        # A task that a call has started may exit: that ends the loop's run, and the others go on
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
            break
    # As `asyncio.run` does: a library may keep its connections open in a generator
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()


async def _caught(call: Callable[[], Coroutine[Any, Any, Any]]) -> tuple[Any, BaseException | None]:
    """Return the error with the result: raised, `SystemExit` would end the loop."""
    # A call that was given up before it could start ends here: it must do nothing any more
    await asyncio.sleep(0)
    try:
        return await call(), None
    except asyncio.CancelledError:
        raise
    except BaseException as error:  # noqa: BLE001 - the caller raises it
        return None, error


class CallsOnSameLoop(CallThread):
    """Runs the coroutines on the loop that asks for them: for simulations and tests."""

    def __init__(self) -> None:
        super().__init__("")

    async def run(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Return what the coroutine returns."""
        return await call()
