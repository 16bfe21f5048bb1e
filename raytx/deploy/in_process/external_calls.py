"""The threads that run the external calls of all services in this process.

An app's asyncio clients are bound to the app loop, and outlive any actor or deployment. Every
service of every in-process deployment must therefore make its calls on that same loop.
"""

import asyncio
import threading
from contextlib import suppress

from raytx.actors.runtime.providers.async_calls import CLOSE_S_MAX, CallThread, stop_after_cleanup
from raytx.actors.runtime.providers.thread_jobs import track_jobs
from raytx.app_code.threads import interrupt_thread
from raytx.application.app_loop import lend_app_loop, return_app_loop
from raytx.lending.concurrency.forks import after_fork
from raytx.rpc.service_pools import ServiceExecutor
from raytx.telemetry.watchdog import LoopProbe


class AppLoopThread(CallThread):
    """Runs the app loop or another from the first call until the last deployment has stopped."""

    def __init__(self) -> None:
        super().__init__("raytx-calls")
        self._lock = threading.Lock()
        self._users: set[object] = set()

    def join(self, user: object) -> None:
        with self._lock:
            self._users.add(user)

    def leave(self, user: object) -> None:
        with self._lock:
            self._users.discard(user)
            if self._users or self._loop is None or self._thread is None:
                return
            stop_after_cleanup(self._loop)
            # Limit the wait, because a library may block the thread forever.
            self._thread.join(CLOSE_S_MAX)
            if self._thread.is_alive():
                interrupt_thread(self.ident, SystemExit)
            self._loop = None
            self._thread = None
            self._probe = None
            return_app_loop()

    def _start(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                loop = lend_app_loop()
                if not _has_executor_of_app(loop):
                    loop.set_default_executor(ServiceExecutor(self._name))
                track_jobs(loop)
                self._thread = threading.Thread(
                    target=_run, args=(loop,), name=self._name, daemon=True
                )
                self._thread.start()
                self._probe = LoopProbe(loop)
                self._loop = loop
            return self._loop


def _has_executor_of_app(loop: asyncio.AbstractEventLoop) -> bool:
    """A loop that has run at the app's import may already have asyncio's own default."""
    executor = getattr(loop, "_default_executor", None)
    return executor is not None and getattr(executor, "_thread_name_prefix", "") != "asyncio"


def _run(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        # These exceptions stop the loop if a task raises them, but the other calls must go on.
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
            return


CALLS = AppLoopThread()
# Threads do not survive a fork.
after_fork(CALLS.__init__)  # type: ignore[misc]
