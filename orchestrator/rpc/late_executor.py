"""An executor that still works after the program's main thread has returned."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any


class LateExecutor(ThreadPoolExecutor):
    """Runs a job in a daemon thread if the pool refuses the job.

    Python shuts every pool down when the main thread returns, although other threads go on.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        work = partial(function, *args, **kwargs)
        try:
            return super().submit(work)
        except RuntimeError:
            future: Future[Any] = Future()
            threading.Thread(target=settle, args=(future, work), daemon=True).start()
            return future


def settle(future: Future[Any], work: Callable[[], Any]) -> None:
    """Run a job unless its future was cancelled, and pass the result to the future."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            future.set_exception(error)
