"""Checks that a service's process keeps to its rate limit, and to its provider's pauses."""

from __future__ import annotations

import math
from collections import deque

from raytx.actors.runtime.providers.rate_limits import RateLimit


class CallRates:
    """Counts calls as the strictest provider would, in a sliding window."""

    def __init__(self, limit: RateLimit | None) -> None:
        self._calls_max = math.ceil(limit.calls_per_s) if limit else 1
        self._window_ms = 1_000 * self._calls_max / limit.calls_per_s if limit else 0.0
        self._starts_ms: deque[int] = deque(maxlen=self._calls_max)
        self._pauses_ms: list[tuple[int, int]] = []

    def note_pause(self, now_ms: int, pause_ms: int) -> None:
        self._pauses_ms.append((now_ms, now_ms + pause_ms))

    def note_call(self, now_ms: int) -> str:
        """Record the start of a call; return why it is too early, or ""."""
        is_full = len(self._starts_ms) == self._calls_max
        span_ms = now_ms - self._starts_ms[0] if is_full else math.inf
        self._starts_ms.append(now_ms)
        if span_ms < self._window_ms:
            return f"exceeded its rate limit with {self._calls_max + 1} calls in {span_ms} ms"
        if any(from_ms < now_ms < until_ms for from_ms, until_ms in self._pauses_ms):
            return "called its provider during a pause that the provider had asked for"
        return ""
