"""The keys that locking steps use, as seen from their handlers instead of from the lock table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from raytx.actors.runtime.steps.locks import KeyRange, covers


@dataclass(slots=True)
class Footprint:
    """Everything that any run of a transaction's steps has used at one service."""

    reads: set[str] = field(default_factory=set)
    writes: set[str] = field(default_factory=set)
    ranges: set[KeyRange] = field(default_factory=set)
    quantities: set[str] = field(default_factory=set)
    # The key, amount and floor of each take, and the keys at which a take has found too little.
    asks: set[tuple[str, int, float]] = field(default_factory=set)
    refusals: set[str] = field(default_factory=set)
    # The largest amounts of any run, by step and key.
    takes: Counter[tuple[str, str]] = field(default_factory=Counter)
    adds: Counter[tuple[str, str]] = field(default_factory=Counter)
    runs: Counter[str] = field(default_factory=Counter)
    # Whether the transaction may have changed any key.
    is_unbounded: bool = False
    # Whether its reads may have taken exclusive locks.
    is_strict: bool = False

    def taken(self, key: str) -> int:
        return sum(amount for (_, quantity), amount in self.takes.items() if quantity == key)

    def added(self, key: str) -> int:
        return sum(amount for (_, quantity), amount in self.adds.items() if quantity == key)

    def excludes(self, other: Footprint) -> bool:
        """Whether an exclusive lock of this transaction conflicts with the other's locks."""
        if self.is_unbounded or (self.is_strict and self.ranges):
            return True
        return other.sees(self.writes | self.reads if self.is_strict else self.writes)

    def sees(self, keys: Iterable[str]) -> bool:
        """Whether the transaction reads, writes or scans any of these keys."""
        return self.is_unbounded or any(
            key in self.reads or key in self.writes or covers(self.ranges, key) for key in keys
        )
