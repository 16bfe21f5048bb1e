"""Measure how long callers wait after a kill: until the first outcome that needs a successor."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass

from raytx.orchestrator.core.ids import partition_of_key

NEEDED_TO_COMMIT = frozenset({"inventory", "payment", "shipping", "database"})


@dataclass(frozen=True, slots=True)
class Kill:
    """A kill whose recovery is measured.

    Attributes:
        number: identifies it.
        actor: name of the killed actor.
        at_ns: time by the machine's monotonic clock.
    """

    number: int
    actor: str
    at_ns: int


class RecoveryTimer:
    """Finds the first outcome after each kill that the killed actor took part in.

    Only orders submitted after the kill count. A shard takes part in the orders of its partitions,
    the log in all of them, a service that prepares in those that committed. Callers do not wait for
    a service that only acts after the commit, so its recovery is not measured.

    Args:
        shards: number of shards.
        on_recovery: called with the kill and the milliseconds that it took, on the thread that got
            the outcome.
    """

    def __init__(self, shards: int, on_recovery: Callable[[Kill, float], None]) -> None:
        self._shards, self._on_recovery = shards, on_recovery
        self._open: tuple[Kill, ...] = ()
        self._lock = threading.Lock()

    def add(self, kill: Kill) -> None:
        """Measure one more recovery."""
        with self._lock:
            self._open = (*self._open, kill)

    def see(self, key: str, began_ns: int, ended_ns: int, *, committed: bool) -> None:
        """Observe an outcome; cheap while no recovery is awaited."""
        for kill in self._open:
            if (
                began_ns > kill.at_ns
                and self.has_part(kill.actor, key, committed=committed)
                and self._take(kill)
            ):
                self._on_recovery(kill, (ended_ns - kill.at_ns) / 1e6)

    def has_part(self, actor: str, key: str, *, committed: bool) -> bool:
        """Return whether that outcome was impossible without the actor."""
        if actor.startswith("shard-"):
            return partition_of_key(key) % self._shards == int(actor.removeprefix("shard-"))
        return actor == "log" or (committed and actor in NEEDED_TO_COMMIT)

    def _take(self, kill: Kill) -> bool:
        with self._lock:
            if kill not in self._open:
                return False
            self._open = tuple(other for other in self._open if other != kill)
            return True


def is_waited_for(actor: str) -> bool:
    """Return whether callers wait for what this actor does."""
    return actor == "log" or actor.startswith("shard-") or actor in NEEDED_TO_COMMIT
