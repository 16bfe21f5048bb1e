"""Time limits that grow with the machine's load, so that slowness is not taken for a failure."""

import os
import time
from contextlib import suppress
from pathlib import Path

# However busy the machine is, a process that hangs is reported in the end.
SLOWDOWN_MAX = 50.0


def slowdown() -> float:
    """Return how many tasks compete for each processor, or 1 if the machine has time to spare."""
    tasks = 0.0
    with suppress(OSError, ValueError, IndexError):
        # The load average includes the tasks that wait for a disk, but it lags by a minute.
        tasks = os.getloadavg()[0]
        runnable = Path("/proc/loadavg").read_bytes().split()[3].partition(b"/")[0]
        tasks = max(tasks, int(runnable))
    return min(max(tasks / (os.cpu_count() or 1), 1.0), SLOWDOWN_MAX)


def stretched(limit_s: float) -> float:
    """Adapt the limit of a single blocking call to the current load."""
    return limit_s * slowdown()


class Patience:
    """The limit of a polling loop, in seconds of an idle machine since the last progress."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self.renew()

    def renew(self) -> None:
        """Start over, because the awaited work has made progress."""
        self._checked_s = time.monotonic()
        self._left_s = self._limit_s

    def is_over(self) -> bool:
        """Deduct the time since the previous call, and return whether none is left."""
        before_s = self._checked_s
        self._checked_s = time.monotonic()
        self._left_s -= (self._checked_s - before_s) / slowdown()
        return self._left_s <= 0
