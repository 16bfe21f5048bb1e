"""Random choices of a schedule, each a hash of the seed, the kind of choice and its number.

A choice therefore depends only on earlier choices of the same kind, and adding a new kind of choice
does not change the existing kinds.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cache
from zlib import crc32

# A kind of fault, and the number of the choice among those of that kind.
Draw = tuple[str, int]
_RANGE = 1 << 32
_MASK = (1 << 64) - 1
# The constants of splitmix64.
_SEED_FACTOR = 0x9E3779B97F4A7C15
_KIND_FACTOR = 0xBF58476D1CE4E5B9
_NUMBER_FACTOR = 0x94D049BB133111EB


class SeededRandom:
    """Random choices that follow from the seed alone.

    `fired` lists the faults that happened. Faults in `without` are suppressed even though the seed
    selects them, and so are all faults outside `only`, if that is given. The simulator uses `only`
    to reduce a failing schedule.
    """

    def __init__(
        self, seed: int, without: Collection[Draw] = (), only: Collection[Draw] | None = None
    ) -> None:
        self.seed = seed
        self._salt = seed * _SEED_FACTOR
        self._without = frozenset(without)
        self._only = only
        self._count: dict[str, int] = {}
        self._ranks: dict[str, int] = {}
        self.fired: list[Draw] = []

    def fork(self, salt: int) -> None:
        """Make other choices from now on."""
        self._salt = (self._salt + salt) * _SEED_FACTOR & _MASK
        if salt % 2:
            self._ranks.clear()

    def is_chosen(self, kind: str, share: float) -> bool:
        """Return whether a kind is among a random share of all kinds, which some forks redraw."""
        if kind not in self._ranks:
            self._ranks[kind] = self._drawn(f"whether {kind}")
        return self._ranks[kind] < share * _RANGE

    def hits(self, kind: str, probability: float) -> bool:
        """Return whether a fault of the given kind happens here, and if so, record the fault."""
        if probability <= 0 or self._drawn(kind) >= probability * _RANGE:
            return False
        return self._happens(kind)

    def planned(self, kind: str) -> bool:
        """Return whether the next planned fault of the given kind happens, and if so, record it."""
        self._count[kind] = self._count.get(kind, 0) + 1
        return self._happens(kind)

    def between(self, kind: str, low: int, high: int) -> int:
        """Return a whole number from `low` to `high`, both included."""
        return low + (self._drawn(kind) * (high - low + 1) >> 32)

    def pick[T](self, kind: str, options: Sequence[T]) -> T:
        return options[self.between(kind, 0, len(options) - 1)]

    def shuffled[T](self, kind: str, items: Sequence[T]) -> list[T]:
        return sorted(items, key=lambda _: self.between(kind, 0, _RANGE))

    def _drawn(self, kind: str) -> int:
        """Return 32 random bits, using integer arithmetic so that all machines agree."""
        number = self._count[kind] = self._count.get(kind, 0) + 1
        mixed = self._salt + _salt_of(kind) + number * _NUMBER_FACTOR & _MASK
        mixed = (mixed ^ mixed >> 30) * _KIND_FACTOR & _MASK
        return ((mixed ^ mixed >> 27) * _NUMBER_FACTOR & _MASK) >> 32

    def _happens(self, kind: str) -> bool:
        draw = (kind, self._count[kind])
        if draw in self._without or (self._only is not None and draw not in self._only):
            return False
        self.fired.append(draw)
        return True


@cache
def _salt_of(kind: str) -> int:
    return crc32(kind.encode()) * _KIND_FACTOR
