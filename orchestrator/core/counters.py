"""Fixed-bucket histograms and a shard's transaction counts, all kept as plain integers."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque

from raytx.orchestrator.wire.statuses import RecentDecision

# Bucket bounds, used for both milliseconds and sizes. A percentile may lie anywhere in its bucket,
# so the bounds stay close together up to an hour.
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
# The maximum number of codes counted per flow. Services choose their own refusal codes, and each
# code creates a time series.
CODES_MAX = 64
# Further codes are counted under this one.
OTHER = "OTHER"
# The number of each flow's latest decisions that are kept for `failing_flows`.
RECENT_MAX = 100


class Histogram:
    """Counts values by bucket. Upper bounds are inclusive, and the last bucket is unbounded."""

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...] = BOUNDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum: float = 0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    def add(self, other: Histogram) -> None:
        assert self.bounds == other.bounds
        self.counts = [a + b for a, b in zip(self.counts, other.counts, strict=True)]
        self.sum += other.sum


class Counts:
    """The transactions that a shard decided and ended since its process began.

    Attributes:
        decided: ms from submit, or from the last wake, to decision, by (flow, code); the code
            of a commit is empty.
        ended: ms from decision to end, by (flow, code).
        recent: each flow's latest decisions.
    """

    def __init__(self) -> None:
        self.decided: dict[tuple[str, str], Histogram] = {}
        self.ended: dict[tuple[str, str], Histogram] = {}
        self.recent = defaultdict[str, deque[RecentDecision]](lambda: deque(maxlen=RECENT_MAX))
        self._codes: dict[str, set[str]] = {}

    def decide(self, flow: str, code: str, took_ms: int) -> None:
        """Count a decision that became durable `took_ms` after the transaction was accepted."""
        found = self.decided.get((flow, code)) or self._series(self.decided, flow, code)
        # The start time may come from another process, whose clock may have been ahead.
        found.observe(max(took_ms, 0))

    def end(self, flow: str, code: str, took_ms: int) -> None:
        """Count an ended transaction, with the time in ms since its decision."""
        found = self.ended.get((flow, code)) or self._series(self.ended, flow, code)
        found.observe(max(took_ms, 0))

    def _series(
        self, histograms: dict[tuple[str, str], Histogram], flow: str, code: str
    ) -> Histogram:
        codes = self._codes.setdefault(flow, set())
        if code not in codes and len(codes) >= CODES_MAX:
            code = OTHER
        codes.add(code)
        return histograms.setdefault((flow, code), Histogram())
