"""A shard's counts of transactions."""

from __future__ import annotations

from collections import defaultdict, deque

from raytx.histogram import Histogram
from raytx.wire.statuses import RecentDecision

# The maximum number of codes counted per flow. Services choose their own refusal codes, and each
# code creates a time series.
CODES_MAX = 64
# Further codes are counted under this one.
OTHER = "OTHER"
# The number of each flow's latest decisions that are kept for `failing_flows`.
RECENT_MAX = 100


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
