"""A thread pool that does not depend on how its program ends or forks."""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from typing import Any

_Job = Callable[[], None]
_Inbox = SimpleQueue[_Job]


class DaemonPool(ThreadPoolExecutor):
    """Runs jobs on daemon threads, which start when they are needed and end when they are idle.

    Python shuts its own pools down when the main thread returns, although other threads go on. It
    also joins their threads, and so hangs in a child that was forked without its hooks. This class
    derives from that pool only because asyncio accepts no other default executor.

    Args:
        name: the name of the threads.
        threads_max: further jobs wait for a thread.
        idle_s: how long a thread waits for another job; None means until `shutdown`.
        on_exit: runs in each thread before it ends.
    """

    def __init__(
        self,
        name: str,
        threads_max: float = inf,
        idle_s: float | None = 0,
        on_exit: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__()
        self.idle_s = idle_s
        self.threads: list[threading.Thread] = []
        self._name = name
        self._threads_max = threads_max
        self._on_exit = on_exit
        self._lock = threading.Lock()
        self._waiting: deque[_Job] = deque()
        # The inboxes of the idle threads. The newest is used first, so that the others can end.
        self._idle: list[_Inbox] = []

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        job = partial(settle, future, partial(function, *args, **kwargs))
        with self._lock:
            if self._idle:
                self._idle.pop().put(job)
            elif len(self.threads) < self._threads_max:
                self._start(job)
            else:
                self._waiting.append(job)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: ARG002, FBT001, FBT002 - see `Executor`
        """Let the threads end as soon as they have no job. This never waits for them."""
        with self._lock:
            self.idle_s = 0
            while self._idle:
                self._idle.pop().put(lambda: None)

    def forget_threads(self) -> None:
        """Call this in a forked child, to which no thread has followed."""
        self._lock = threading.Lock()
        self.threads = []
        self._waiting.clear()
        self._idle.clear()

    def _start(self, job: _Job) -> None:
        inbox = _Inbox()
        inbox.put(job)
        thread = threading.Thread(target=self._serve, args=(inbox,), name=self._name, daemon=True)
        thread.start()
        self.threads.append(thread)

    def _serve(self, inbox: _Inbox) -> None:
        job: _Job | None = inbox.get()
        while job is not None:
            job()
            # An idle thread must not keep the job's arguments alive.
            del job
            job = self._next_job(inbox)
        self._on_exit()

    def _next_job(self, inbox: _Inbox) -> _Job | None:
        with self._lock:
            if self._waiting:
                return self._waiting.popleft()
            if self.idle_s == 0:
                self._retire()
                return None
            self._idle.append(inbox)
        try:
            return inbox.get(timeout=self.idle_s)
        except Empty:
            with self._lock:
                if not inbox.empty():
                    return inbox.get()
                self._idle.remove(inbox)
                self._retire()
                return None

    def _retire(self) -> None:
        # A forked child has forgotten the thread that forked it.
        self.threads = [one for one in self.threads if one is not threading.current_thread()]


def settle(future: Future[Any], work: Callable[[], Any]) -> None:
    """Run a job unless its future was cancelled, and pass the result to the future."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            future.set_exception(error)
