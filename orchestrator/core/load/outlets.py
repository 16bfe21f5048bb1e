"""Counts, for each operation, the committed transactions that only wait for it to be performed.

An operation's *outlet* keeps a limited number of such transactions in memory; `deferrals` moves the
rest to the log.
"""

from __future__ import annotations

from collections.abc import Container

from raytx.orchestrator.core.state.step_progress import AnyStep

# How many deferred transactions of an outlet may wake each second without any of them ending, while
# the outlet is up and while it is down. Each one that ends lets more wake, so that
# a backlog speeds up as long as it succeeds.
WAKES_PER_S = 100
PROBES_PER_S = 8
CREDIT_PER_END = 2
TOP_UP_EVERY_MS = 1_000
# An outlet's calling and resting transactions may take one in this many parts of the slots. The
# resting ones get fewer, because they make no progress.
CALLING_PARTS = 8
RESTING_PARTS = 64
# Even a tiny shard keeps a few transactions per outlet.
SIZE_MIN = 4


class Outlet:
    """The transactions in memory that wait for one operation.

    Attributes:
        calling: those whose first attempt is under way, or that have just woken.
        resting: those whose step has failed or waits, and is retried from memory.
        failures: how many attempts have failed since the provider last answered, not counting
            those retries.
        credit: how many more transactions may wake; it is topped up at `top_up_ms`.
    """

    __slots__ = ("calling", "credit", "failures", "resting", "top_up_ms")

    def __init__(self) -> None:
        self.calling: set[str] = set()
        self.resting: set[str] = set()
        self.failures = 0
        self.credit = 0
        self.top_up_ms = 0


class Outlets:
    """The outlets that are in use, by name. Their sizes are shares of the shard's slots."""

    def __init__(self, open_max: int) -> None:
        self.by_name: dict[str, Outlet] = {}
        self.calling_max = max(SIZE_MIN, open_max // CALLING_PARTS)
        self.resting_max = max(SIZE_MIN, open_max // RESTING_PARTS)

    def get(self, name: str) -> Outlet:
        return self.by_name.get(name) or self.by_name.setdefault(name, Outlet())

    def delays(self, transaction: str, step: AnyStep) -> bool:
        """Whether a step's first attempt would only add to calls that hang or fail."""
        outlet = self.by_name.get(outlet_of(step))
        if outlet is None or transaction in outlet.calling:
            return False
        return len(outlet.calling) >= self.calling_max or self._is_down(outlet)

    def room(self, name: str, now_ms: int) -> int:
        """Return how many deferred transactions of an outlet may wake now."""
        outlet = self.get(name)
        if now_ms >= outlet.top_up_ms:
            outlet.top_up_ms = now_ms + TOP_UP_EVERY_MS
            outlet.credit = (
                PROBES_PER_S if self._is_down(outlet) else max(outlet.credit, WAKES_PER_S)
            )
        return max(min(outlet.credit, self.calling_max - len(outlet.calling)), 0)

    def note_wake(self, transaction: str, name: str) -> None:
        """Reserve a place for a deferred transaction that is about to wake."""
        outlet = self.get(name)
        outlet.calling.add(transaction)
        outlet.credit -= 1

    def note_success(self, transaction: str, step: AnyStep, *, has_woken: bool) -> None:
        if (outlet := self.by_name.get(outlet_of(step))) is not None:
            outlet.failures = 0
            if has_woken and transaction in outlet.calling:
                outlet.credit = min(outlet.credit + CREDIT_PER_END, self.calling_max)

    def note_bad_request(self, step: AnyStep) -> None:
        """Record that the provider is available, although it has objected to one request."""
        self.get(outlet_of(step)).failures = 0

    def note_failure(self, transaction: str, step: AnyStep) -> None:
        outlet = self.get(outlet_of(step))
        if transaction not in outlet.resting:
            outlet.failures += 1

    def leave(self, transaction: str) -> None:
        for outlet in self.by_name.values():
            outlet.calling.discard(transaction)
            outlet.resting.discard(transaction)

    def keep_only(self, transactions: Container[str], now_ms: int) -> None:
        """Drop the transactions that have left memory, and the outlets that are idle."""
        for name, outlet in list(self.by_name.items()):
            outlet.calling = {txn for txn in outlet.calling if txn in transactions}
            outlet.resting = {txn for txn in outlet.resting if txn in transactions}
            if not (outlet.calling or outlet.resting) and now_ms >= outlet.top_up_ms:
                del self.by_name[name]

    def _is_down(self, outlet: Outlet) -> bool:
        return outlet.failures >= self.resting_max


def outlet_of(step: AnyStep) -> str:
    return f"{step.service}.{step.operation}"
