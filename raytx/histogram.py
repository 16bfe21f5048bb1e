"""A histogram with fixed buckets, kept as plain integers."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict

# The bounds of the coarse buckets that monitoring systems get, for both milliseconds and sizes.
BOUNDS = (
    1,
    2,
    3,
    5,
    7,
    10,
    15,
    20,
    30,
    50,
    70,
    100,
    150,
    200,
    300,
    500,
    700,
    1_000,
    1_500,
    2_000,
    3_000,
    5_000,
    7_000,
    10_000,
    15_000,
    20_000,
    30_000,
    45_000,
    60_000,
    90_000,
    120_000,
    180_000,
    240_000,
    300_000,
    450_000,
    600_000,
    900_000,
    1_200_000,
    1_800_000,
    2_400_000,
    3_600_000,
)
BOUNDS_OF_COMMITS_MS = (
    0.1,
    0.2,
    0.3,
    0.5,
    0.7,
    1,
    1.5,
    2,
    3,
    5,
    7,
    10,
    15,
    20,
    30,
    50,
    100,
    200,
    500,
    1_000,
    5_000,
    30_000,
)
# The bounds of one power of ten, in thousandths. Each is at most 2.5% above the one before.
_STEPS = (*range(1_000, 2_000, 25), *range(2_000, 4_000, 50), *range(4_000, 10_000, 100))
# The bounds from which percentiles are read, from a microsecond to three years. They include every
# coarse bound, and every whole number up to 100.
FINE_BOUNDS = (0.0, *(step * 10**power / 10**6 for power in range(14) for step in _STEPS))


class Histogram:
    """Counts values in fine buckets, whose upper bounds are inclusive.

    `bounds` are those of the coarse buckets, and must be among `FINE_BOUNDS`.
    """

    __slots__ = ("_by_index", "bounds", "sum")

    def __init__(self, bounds: tuple[float, ...] = BOUNDS) -> None:
        self.bounds = bounds
        self.sum: float = 0
        self._by_index: defaultdict[int, int] = defaultdict(int)

    @property
    def count(self) -> int:
        return sum(self._by_index.copy().values())

    @property
    def buckets(self) -> list[tuple[float, int]]:
        """The upper bound and the count of each fine bucket that has a value, in rising order."""
        last = len(FINE_BOUNDS) - 1
        # Copy the counts first, because another thread may observe a value meanwhile.
        counts = sorted(self._by_index.copy().items())
        return [(FINE_BOUNDS[min(index, last)], count) for index, count in counts]

    @property
    def counts(self) -> list[int]:
        """The count of each coarse bucket. The last one is unbounded."""
        counts = [0] * (len(self.bounds) + 1)
        for bound, count in self.buckets:
            counts[bisect_left(self.bounds, bound)] += count
        return counts

    def observe(self, value: float) -> None:
        self._by_index[bisect_left(FINE_BOUNDS, value)] += 1
        self.sum += value

    def add(self, other: Histogram) -> None:
        assert self.bounds == other.bounds
        for index, count in other._by_index.items():
            self._by_index[index] += count
        self.sum += other.sum
