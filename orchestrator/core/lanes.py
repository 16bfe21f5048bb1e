"""Counts, for each operation, the committed transactions that only wait for it to be performed.

A lane keeps a limited number of such transactions in memory; `deferrals` moves the rest to the log.
"""

from __future__ import annotations

from collections.abc import Container

from raytx.orchestrator.core.step_progress import AnyStep

# How many deferred transactions of a lane may wake each second without any of them ending, while
# the lane is up and while it is down. Each one that ends lets two more wake.
WAKES_PER_S, PROBES_PER_S = 100, 8
# Even a tiny shard keeps a few transactions per lane.
SIZE_MIN = 4


class PerformLane:
    """The transactions in memory that wait for one operation.

    Attributes:
        calling: those whose first attempt is under way, or that have just woken.
        resting: those whose step has failed or waits, and is retried from memory.
        failures: how many attempts have failed since the last success, not counting those retries.
        credit: how many more transactions may wake; it is topped up at `top_up_ms`.
    """

    __slots__ = ("calling", "credit", "failures", "resting", "top_up_ms")

    def __init__(self) -> None:
        self.calling: set[str] = set()
        self.resting: set[str] = set()
        self.failures = self.credit = self.top_up_ms = 0


class Lanes:
    """The lanes that are in use, by name. Their sizes are shares of the shard's slots."""

    def __init__(self, open_max: int) -> None:
        self.by_name: dict[str, PerformLane] = {}
        self.calling_max = max(SIZE_MIN, open_max // 8)
        self.resting_max = max(SIZE_MIN, open_max // 64)

    def get(self, name: str) -> PerformLane:
        return self.by_name.get(name) or self.by_name.setdefault(name, PerformLane())

    def delays(self, transaction: str, step: AnyStep) -> bool:
        """Whether a step's first attempt would only add to calls that hang or fail."""
        lane = self.by_name.get(lane_of(step))
        if lane is None or transaction in lane.calling:
            return False
        return len(lane.calling) >= self.calling_max or self._is_down(lane)

    def room(self, name: str, now_ms: int) -> int:
        """Return how many deferred transactions of a lane may wake now."""
        lane = self.get(name)
        if now_ms >= lane.top_up_ms:
            lane.top_up_ms = now_ms + 1_000
            lane.credit = PROBES_PER_S if self._is_down(lane) else max(lane.credit, WAKES_PER_S)
        return max(min(lane.credit, self.calling_max - len(lane.calling)), 0)

    def note_wake(self, transaction: str, name: str) -> None:
        """Reserve a place for a deferred transaction that is about to wake."""
        lane = self.get(name)
        lane.calling.add(transaction)
        lane.credit -= 1

    def note_success(self, transaction: str, step: AnyStep, *, has_woken: bool) -> None:
        if (lane := self.by_name.get(lane_of(step))) is not None:
            lane.failures = 0
            if has_woken and transaction in lane.calling:
                lane.credit = min(lane.credit + 2, self.calling_max)

    def note_failure(self, transaction: str, step: AnyStep) -> None:
        lane = self.get(lane_of(step))
        lane.failures += transaction not in lane.resting

    def leave(self, transaction: str) -> None:
        for lane in self.by_name.values():
            lane.calling.discard(transaction)
            lane.resting.discard(transaction)

    def keep_only(self, transactions: Container[str], now_ms: int) -> None:
        """Drop the transactions that have left memory, and the lanes that are idle."""
        for name, lane in list(self.by_name.items()):
            lane.calling = {txn for txn in lane.calling if txn in transactions}
            lane.resting = {txn for txn in lane.resting if txn in transactions}
            if not (lane.calling or lane.resting) and now_ms >= lane.top_up_ms:
                del self.by_name[name]

    def _is_down(self, lane: PerformLane) -> bool:
        return lane.failures >= self.resting_max


def lane_of(step: AnyStep) -> str:
    return f"{step.service}.{step.operation}"
