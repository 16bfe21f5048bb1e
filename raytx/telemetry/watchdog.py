"""Terminates a process that is alive but makes no progress, so that Ray starts a new one.

From outside, a process stuck in a handler or request builder looks healthy. A separate thread
therefore checks at intervals whether the same work is still running. The thread counts checks
rather than elapsed time. A late check is ignored, because it means that the process or machine was
suspended.
"""

from __future__ import annotations

import asyncio
import faulthandler
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass

from raytx.lending.concurrency.thread_stacks import stack_of
from raytx.telemetry.event_log import log_event

# Work counts as stuck after this many checks without progress, spread over `stuck_after_ms`.
CHECKS = 30
# A check counts as late if it runs after this multiple of the usual interval.
LATE_FACTOR = 2
# How long a stuck process waits for its log message to be written, since logging itself may be
# stuck.
LOG_S_MAX = 5.0
_STDERR = 2


class Watchdog:
    """Watches the event loop on which it is created, and any work added with `watch`.

    `stuck_after_ms` must be far above the slowest disk commit. `end` receives the name of the stuck
    work, the duration and the thread's stack, and must terminate the process. `guards_gil` adds a
    kernel timer that kills the process if no Python thread can run.

    Attributes:
        stuck_thread: the ident of the thread for which `end` was last called.
    """

    def __init__(
        self,
        stuck_after_ms: int,
        *,
        clock: Callable[[], float] = time.monotonic,
        end: Callable[[str, int, str], None] | None = None,
        guards_gil: bool = True,
    ) -> None:
        self.stuck_thread = 0
        self._stuck_after_ms = stuck_after_ms
        self._guards_gil = guards_gil
        self._pause_s = stuck_after_ms / 1_000 / CHECKS
        self._clock = clock
        self._end = end or _end
        self._loop = asyncio.get_running_loop()
        self._checked_s = clock()
        self._watched: list[_Watched] = []
        self._closed = threading.Event()
        self._loop_thread = threading.get_ident()
        self._probe = LoopProbe(self._loop)
        self._watched_loop = _Watched("event loop", self._loop_progress, lambda: self._loop_thread)

    def watch(self, what: str, progress: Callable[[], object], thread: Callable[[], int]) -> None:
        """Watch more work, which runs in the thread whose ident `thread` returns.

        `progress` returns None while idle, and otherwise a value that changes as the work advances.
        """
        self._watched.append(_Watched(what, progress, thread))

    def start(self) -> None:
        guard = _Guard(self._stuck_after_ms / 1_000) if self._guards_gil else _NoGuard()
        guard.arm()
        self._checked_s = self._clock()
        threading.Thread(target=self._run, args=(guard,), name="watchdog", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def check(self) -> None:
        now_s = self._clock()
        counts = now_s - self._checked_s < self._pause_s * LATE_FACTOR
        self._checked_s = now_s
        for watched in (*self._watched, self._watched_loop):
            if watched.check(counts=counts) >= CHECKS:
                self.stuck_thread = watched.thread()
                self._end(watched.what, self._stuck_after_ms, formatted_stack(self.stuck_thread))

    def _loop_progress(self) -> object:
        """Return None if the loop is responsive, or else a value that changes with progress.

        Progress in watched work that runs on the loop counts as progress of the loop.
        """
        sent = self._probe.progress()
        on_loop = [work for work in self._watched if work.thread() == self._loop_thread]
        return None if sent is None else (sent, *(work.progress() for work in on_loop))

    def _run(self, guard: _Guard | _NoGuard) -> None:
        try:
            while not self._closed.wait(self._pause_s) and not self._loop.is_closed():
                guard.arm()
                self.check()
        finally:
            guard.disarm()


class ProgressCounter:
    """Counts jobs that run one at a time in `with` blocks; `count` is odd during a job."""

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0

    def __enter__(self) -> None:
        self.count += 1

    def __exit__(self, *_: object) -> None:
        self.count += 1

    def step(self) -> None:
        self.count += 2

    def progress(self) -> int | None:
        return self.count if self.count % 2 else None


class LoopProbe:
    """Checks from another thread whether an event loop still runs callbacks."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._sent = 0
        self._answered = 0

    def progress(self) -> int | None:
        """Return the number of the callback that is still pending, or None."""
        if self._answered == self._sent:
            self._sent += 1
            try:
                self._loop.call_soon_threadsafe(self._answer, self._sent)
            except RuntimeError:
                # The loop is closed, so the process is about to exit.
                self._answered = self._sent
            return None
        return self._sent

    def _answer(self, sent: int) -> None:
        self._answered = sent


@dataclass(slots=True)
class _Watched:
    what: str
    progress: Callable[[], object]
    thread: Callable[[], int]
    seen: object = None
    checks: int = 0

    def check(self, *, counts: bool) -> int:
        """Return the number of consecutive checks without progress, not counting late checks."""
        found = self.progress()
        if found is None or found != self.seen:
            self.seen = found
            self.checks = 0
        elif counts:
            self.checks += 1
        return self.checks


class _Guard:
    """Terminates the process if C code holds the GIL, so that no Python thread can run.

    A regular expression that backtracks forever is an example of such code. The guard uses a kernel
    timer on the process's CPU time, which does not advance while the process is stopped. When the
    timer expires, SIGPROF dumps all stacks to stderr and kills the process.
    """

    def __init__(self, cpu_s: float, output: int = _STDERR) -> None:
        self._cpu_s = cpu_s
        faulthandler.register(signal.SIGPROF, file=output, all_threads=True, chain=True)

    def arm(self) -> None:
        signal.setitimer(signal.ITIMER_PROF, self._cpu_s)

    def disarm(self) -> None:
        signal.setitimer(signal.ITIMER_PROF, 0)


class _NoGuard:
    def arm(self) -> None: ...

    def disarm(self) -> None: ...


def guard_process(stuck_after_ms: int, output: int) -> None:
    """Keep a `_Guard` for as long as this process lives. It dumps the stacks to `output`."""
    cpu_s = stuck_after_ms / 1_000
    guard = _Guard(cpu_s, output)

    def keep() -> None:
        while True:
            guard.arm()
            time.sleep(cpu_s / CHECKS)

    threading.Thread(target=keep, name="watchdog", daemon=True).start()


def formatted_stack(thread: int) -> str:
    frames = stack_of(thread)
    return "".join(traceback.format_stack(frames[0])) if frames else ""


def _end(what: str, stuck_ms: int, stack: str) -> None:
    # Log from a separate thread, because the stuck code may hold the logger's lock.
    log_thread = threading.Thread(target=_log_stuck, args=(what, stuck_ms, stack), daemon=True)
    log_thread.start()
    log_thread.join(LOG_S_MAX)
    os._exit(1)


def _log_stuck(what: str, stuck_ms: int, stack: str) -> None:
    log_event(
        "stuck",
        level="CRITICAL",
        status=what,
        traceback=stack,
        message=f"the {what} made no progress for {stuck_ms} ms, so the process exits and restarts",
    )
