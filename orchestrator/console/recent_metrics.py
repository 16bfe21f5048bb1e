"""Metrics of the last minutes: the newest samples of every actor, and points for the charts."""

from __future__ import annotations

import threading
from collections import Counter, deque
from copy import copy
from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.orchestrator.console.svg import Plot, Series, plot
from raytx.orchestrator.telemetry.metrics import quantile, rate_per_s, series, total

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

# Rates and percentiles are those of this time
WINDOW_MS = 5_000
KEPT_MS = 10 * 60_000
# A longer pause between two points interrupts the line
GAP_MS = 8_000
_WINDOW_SAMPLES = 12
_MINUTE_MS = 60_000
# Title, unit, and the lines: name, colour, field of `Point`
_CHARTS = (
    (
        "Decided",
        "transactions/s",
        (
            ("committed", "good", "committed"),
            ("aborted", "bad", "aborted"),
            ("refused", "warn", "refused"),
        ),
    ),
    ("Time to decision", "ms", (("p50", "accent", "p50_ms"), ("p99", "busy", "p99_ms"))),
    ("Open", "transactions", (("open", "accent", "open"),)),
)

ActorMetrics = dict[str, Any]


class Sample(NamedTuple):
    """The status of every actor at one time (Unix ms)."""

    at_ms: int
    statuses: list[dict[str, Any]]

    def metrics(self) -> dict[str, ActorMetrics]:
        """The metrics by actor, of those that reported any."""
        return {
            status["name"]: status["figures"] for status in self.statuses if status.get("figures")
        }


class Point(NamedTuple):
    """The whole deployment at one time; rates are per second, None is unknown."""

    at_ms: int
    committed: float | None
    aborted: float | None
    refused: float | None
    p50_ms: float | None
    p99_ms: float | None
    open: float | None


class MetricsWindow:
    """The metrics between two samples, by actor.

    Every method takes the beginning of the actors' names; "" selects all actors.

    Args:
        before: the older sample; None: everything since the start of the actors.
        after: the newer one.
    """

    def __init__(self, before: Sample | None, after: Sample) -> None:
        self._before, self._after = before.metrics() if before else {}, after.metrics()

    def total(self, name: str, actors: str = "", **labels: str) -> float | None:
        """The sum of a gauge or counter as of now; None if no actor reports it."""
        known = [metrics for metrics in self._of(actors).values() if series(metrics, name)]
        return sum(total(metrics, name, **labels) for metrics in known) if known else None

    def totals(self, name: str, label: str, actors: str = "", **labels: str) -> Counter[str]:
        """The same by the values of a label."""
        found: Counter[str] = Counter()
        for metrics in self._of(actors).values():
            for one in series(metrics, name, **labels):
                found[one[label]] += one["value"]
        return found

    def rate(self, name: str, actors: str = "", **labels: str) -> float | None:
        """How fast a counter rises, per second; None if unknown."""
        rates = [
            rate_per_s(self._before.get(actor), metrics, name, **labels)
            for actor, metrics in self._of(actors).items()
        ]
        known = [rate for rate in rates if rate is not None]
        return sum(known) if known else None

    def quantile(self, name: str, share: float, actors: str = "", **labels: str) -> float | None:
        """A quantile of a histogram's values in this window; None without values."""
        bounds: list[float] = []
        counts: list[int] = []
        for actor, metrics in self._of(actors).items():
            before = self._before.get(actor)
            is_same_process = before is not None and before["since_ms"] == metrics["since_ms"]
            for sign, found in (
                (1, series(metrics, name, **labels)),
                (-1, series(before, name, **labels) if is_same_process else []),
            ):
                for one in found:
                    bounds, counts = one["bounds"], _added(counts, one["counts"], sign)
        return quantile(bounds, counts, share) if sum(counts) > 0 else None

    def mean(self, name: str, actors: str = "") -> float | None:
        """The mean of a histogram's values since the start of the actors; None without values."""
        found = [one for metrics in self._of(actors).values() for one in series(metrics, name)]
        count = sum(one["count"] for one in found)
        return sum(one["sum"] for one in found) / count if count else None

    def by(self, label: str, values: Iterable[str]) -> dict[str, MetricsWindow]:
        """For each value of a label, a window with only its series; made in one pass."""
        windows = {value: copy(self) for value in values}
        before, after = (_split(one, label, windows) for one in (self._before, self._after))
        for value, window in windows.items():
            window._before, window._after = before[value], after[value]  # noqa: SLF001 - its own class
        return windows

    def _of(self, actors: str) -> dict[str, ActorMetrics]:
        return {name: metrics for name, metrics in self._after.items() if name.startswith(actors)}


class RecentMetrics:
    """Keeps the newest samples, and points of the last ten minutes; thread-safe."""

    def __init__(self) -> None:
        self._samples: deque[Sample] = deque(maxlen=_WINDOW_SAMPLES)
        self._points: deque[Point] = deque()
        self._lock = threading.Lock()

    def add(self, sample: Sample) -> None:
        """Add a sample that is newer than all others."""
        with self._lock:
            while self._samples and self._samples[0].at_ms < sample.at_ms - 2 * WINDOW_MS:
                self._samples.popleft()
            self._samples.append(sample)
            self._points.append(_point(sample.at_ms, self._window()))
            while self._points[0].at_ms < sample.at_ms - KEPT_MS:
                self._points.popleft()

    def latest(self) -> Sample | None:
        """The newest sample."""
        with self._lock:
            return self._samples[-1] if self._samples else None

    def window(self) -> MetricsWindow | None:
        """The last seconds; None without samples."""
        with self._lock:
            return self._window() if self._samples else None

    def points(self) -> list[Point]:
        """The points of the charts, the oldest first."""
        with self._lock:
            return list(self._points)

    def _window(self) -> MetricsWindow:
        newest = self._samples[-1]
        first_ms = newest.at_ms - WINDOW_MS
        return MetricsWindow(next(one for one in self._samples if one.at_ms >= first_ms), newest)


def plots(points: Sequence[Point], now_ms: int) -> list[Plot]:
    """The charts of the last ten minutes, or of the shorter time since the first point."""
    sampled_ms = now_ms - points[0].at_ms if points else 0
    minutes = max(-(-sampled_ms // _MINUTE_MS), 1)
    begin_ms = now_ms - min(minutes * _MINUTE_MS, KEPT_MS)
    return [
        plot(
            title,
            unit,
            [Series(name, kind, _line(points, field)) for name, kind, field in lines],
            begin_ms=begin_ms,
            end_ms=now_ms,
        )
        for title, unit, lines in _CHARTS
    ]


def _point(at_ms: int, window: MetricsWindow) -> Point:
    return Point(
        at_ms,
        window.rate("transactions", "shard-", outcome="committed"),
        window.rate("transactions", "shard-", outcome="aborted"),
        window.rate("rejected", "shard-"),
        window.quantile("decide_ms", 0.5, "shard-"),
        window.quantile("decide_ms", 0.99, "shard-"),
        window.total("open", "shard-"),
    )


def _line(points: Iterable[Point], field: str) -> list[tuple[int, float | None]]:
    line: list[tuple[int, float | None]] = []
    for point in points:
        if line and point.at_ms - line[-1][0] > GAP_MS:
            line.append((point.at_ms, None))
        line.append((point.at_ms, getattr(point, field)))
    return line


def _split(
    by_actor: dict[str, ActorMetrics], label: str, values: Iterable[str]
) -> dict[str, dict[str, ActorMetrics]]:
    parts = {
        value: {actor: metrics | {"metrics": {}} for actor, metrics in by_actor.items()}
        for value in values
    }
    for actor, metrics in by_actor.items():
        for name, found in (metrics.get("metrics") or {}).items():
            for one in found:
                if one.get(label) in parts:
                    parts[one[label]][actor]["metrics"].setdefault(name, []).append(one)
    return parts


def _added(counts: list[int], more: Sequence[int], sign: int) -> list[int]:
    return [was + sign * one for was, one in zip(counts or [0] * len(more), more, strict=True)]
