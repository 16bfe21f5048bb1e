"""Repeats the deploy check while a deployment runs, and waits for obstacles that pass."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from contextlib import closing

from raytx.deploy.check.deploy_check import progress_of, unfinished_in
from raytx.deploy.check.obstacles import Obstacle, ending_soon
from raytx.deploy.record import POLL_S
from raytx.storage.place import Place


class DeployClock:
    """The time of the process that deploys."""

    def monotonic_s(self) -> float:
        return time.monotonic()

    def wall_s(self) -> float:
        return time.time()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


class ReleaseCheck(ABC):
    """Checks one release as often as needed. A subclass runs the release's code."""

    def __init__(self, place: Place, progress: Callable[[str], None], clock: DeployClock) -> None:
        self._place = place
        self._progress = progress
        self._clock = clock
        # The transactions that have passed the check, with their progress at that time.
        self._passed: dict[str, tuple[int, int]] = {}

    @abstractmethod
    def obstacles(self, only: Collection[str] | None = None) -> list[Obstacle]:
        """Check the unfinished transactions, or `only` those with these ids."""

    @abstractmethod
    def latest_migration_obstacles(self) -> list[Obstacle]:
        """Try the new migrations on the holds, and on the entries that have not passed this yet."""

    @abstractmethod
    def close(self) -> None: ...

    def latest_obstacles(self) -> list[Obstacle]:
        """Check only the transactions that have begun or advanced since they passed this check."""
        with closing(self._place.read_log()) as log:
            now = progress_of(log, [unfinished.id for unfinished in unfinished_in(log)])
        found = self.obstacles([txn for txn in now if now[txn] != self._passed.get(txn)])
        failed = {txn for obstacle in found for txn in obstacle.transactions}
        self._passed = {txn: now[txn] for txn in now.keys() - failed}
        return found

    def wait_out(
        self, found: list[Obstacle], until_s: float, waiting: Callable[[], None] = lambda: None
    ) -> list[Obstacle]:
        """Wait for the obstacles' transactions to end, and return the obstacles that stay.

        `waiting` is called at every poll. Transactions that begin meanwhile do not count.
        """
        ids = {txn for obstacle in found for txn in obstacle.transactions}
        until_ms = (self._clock.wall_s() + until_s - self._clock.monotonic_s()) * 1_000
        if not (soon := ids and ending_soon(self._place, ids, until_ms)):
            return found
        self._progress(f"waiting for transactions that the new code would change ({len(soon):,})")
        while soon and self._clock.monotonic_s() < until_s:
            waiting()
            self._clock.sleep(POLL_S)
            with closing(self._place.read_log()) as log:
                soon &= {unfinished.id for unfinished in unfinished_in(log)}
        left = self.obstacles(ids)
        return [
            obstacle
            for obstacle in left
            if not obstacle.transactions or ids.intersection(obstacle.transactions)
        ]
