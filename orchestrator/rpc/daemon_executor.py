"""The executor of a client, which must not depend on how its program ends or forks."""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from raytx.orchestrator.rpc.late_executor import settle


class DaemonExecutor(ThreadPoolExecutor):
    """Runs jobs on a limited number of daemon threads, which end when no job is waiting.

    Python shuts its own pools down when the main thread returns, although other threads go on. It
    also joins their threads, and so hangs in a child that was forked without its hooks. This class
    derives from that pool only because asyncio accepts no other default executor.
    """

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.Lock()
        self._jobs: deque[Callable[[], None]] = deque()
        self._running = 0

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        with self._lock:
            if self._running < self._max_workers:
                threading.Thread(target=self._serve, name="raytx-jobs", daemon=True).start()
                self._running += 1
            self._jobs.append(partial(settle, future, partial(function, *args, **kwargs)))
        return future

    def _serve(self) -> None:
        while job := self._next_job():
            job()

    def _next_job(self) -> Callable[[], None] | None:
        with self._lock:
            if self._jobs:
                return self._jobs.popleft()
            self._running -= 1
            return None
