"""Keeps raytx's threads out of SQLite while the program forks.

SQLite guards its memory and its open files with mutexes. If another thread holds one of them during
a fork, the child inherits it locked, and hangs in its first call of SQLite.
"""

import os
import threading
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from raytx.errors import config_error
from raytx.lending.concurrency.forks import after_silent_fork

# How long a fork waits for each event loop, and then for the jobs that are running.
WAIT_S_MAX = 2.0


class ForkGate:
    """A context manager for jobs that may call SQLite. A fork waits until none is running.

    Attributes:
        loops: for each event loop that calls SQLite, its thread and a thread-safe function that
            schedules a callback. A fork pauses these loops between two callbacks.
    """

    def __init__(self, *, is_safe: bool = True) -> None:
        self.loops: dict[threading.Thread, Callable[[Callable[[], None]], Any]] = {}
        self._is_safe = self._is_child_safe = is_safe
        self._changed = threading.Condition()
        # The number of jobs by thread ident.
        self._jobs: Counter[int] = Counter()
        self._is_closed = False
        self._one_fork = threading.RLock()
        self._forked = threading.Event()

    def __enter__(self) -> None:
        with self._changed:
            while self._is_closed:
                self._changed.wait()
            self._jobs[threading.get_ident()] += 1

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._jobs -= Counter([threading.get_ident()])
            self._changed.notify_all()

    def check(self) -> None:
        """Raise E_CONFIG if this process may have inherited a locked mutex."""
        if not self._is_safe:
            raise config_error(
                "this process cannot open a SQLite database, because it was forked while a "
                "handler of an in-process deployment was running: fork before you connect, or "
                'start the process with the method "spawn"'
            )

    def before_fork(self) -> None:
        self._one_fork.acquire()
        self._forked = threading.Event()
        self._is_child_safe = False
        # Pause the loops first, because a loop that waits at the closed gate could not be paused.
        others = [
            pair for pair in self.loops.copy().items() if pair[0] != threading.current_thread()
        ]
        are_paused = all(self._pause(*pair) for pair in others)
        with self._changed:
            own = {threading.get_ident()}
            self._is_closed = True
            is_idle = self._changed.wait_for(lambda: self._jobs.keys() <= own, WAIT_S_MAX)
        self._is_child_safe = self._is_safe and are_paused and is_idle

    def in_parent(self) -> None:
        with self._changed:
            self._is_closed = False
            self._changed.notify_all()
        self._forked.set()
        self._one_fork.release()

    def in_child(self) -> None:
        ForkGate.__init__(self, is_safe=self._is_child_safe)

    def in_silent_child(self) -> None:
        """Nothing was paused, so the child is safe only if nothing was running."""
        ForkGate.__init__(self, is_safe=self._is_safe and not (self._jobs or self.loops))

    def _pause(
        self, thread: threading.Thread, schedule: Callable[[Callable[[], None]], Any]
    ) -> bool:
        paused = threading.Event()
        try:
            schedule(partial(_stand_still, paused, self._forked))
        except RuntimeError:
            # The loop is closed.
            return True
        return paused.wait(WAIT_S_MAX) or not thread.is_alive()


def _stand_still(paused: threading.Event, forked: threading.Event) -> None:
    paused.set()
    forked.wait()


FORK_GATE = ForkGate()
os.register_at_fork(
    before=FORK_GATE.before_fork,
    after_in_parent=FORK_GATE.in_parent,
    after_in_child=FORK_GATE.in_child,
)
after_silent_fork(FORK_GATE.in_silent_child)
