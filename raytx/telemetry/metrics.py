"""Collects an actor's metrics as plain data, and computes rates and quantiles from two readings.

A reading is `{"since_ms": ..., "at_ms": ..., "metrics": {name: [series, ...]}}`. A series has its
labels and either a `value` or, for a histogram, `count`, `sum`, `p50`, `p90`, `p99`, `max`, the
`counts` of its coarse `bounds`, and its fine `buckets` as pairs of a bound and a count. Totals
cover the lifetime of the process.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from raytx.histogram import Histogram
from raytx.telemetry.metric_names import METRICS
from raytx.values.redaction import redact
from raytx.wire.statuses import ActorStatus

LABEL_LENGTH_MAX = 64
QUANTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}
Series = dict[str, Any]
# The metrics of one actor, as reported in its status.
MetricValues = dict[str, Any]
# Two readings of an actor's metrics. The earlier one is None if the actor did not answer.
Readings = tuple[MetricValues | None, MetricValues]


class MetricsSnapshot:
    """Collects one actor's metrics; every name and label must be in `metric_names.py`."""

    def __init__(self, since_ms: int) -> None:
        self._since_ms = since_ms
        self._metrics: dict[str, list[Series]] = {}
        self._known: dict[tuple[str, ...], Series] = {}

    def value(self, name: str, value: float, **labels: str) -> None:
        """Add a value to a counter or gauge.

        Labels are redacted and shortened, and series whose labels then match are merged.
        """
        series = self._add(name, labels)
        series["value"] = series.get("value", 0) + value

    def refused(self, counts: Mapping[str, int]) -> None:
        for reason, count in counts.items():
            self.value("connections_refused", count, reason=reason)

    def histogram(self, name: str, histogram: Histogram, **labels: str) -> None:
        series = self._add(name, labels)
        counts = histogram.counts
        buckets = histogram.buckets
        series |= {
            "count": sum(counts),
            "sum": round(histogram.sum, 3),
            "counts": counts,
            "bounds": list(histogram.bounds),
            "buckets": buckets,
        }
        series |= {name: quantile(buckets, share) for name, share in QUANTILES.items()}

    def plain(self) -> dict[str, Any]:
        return {
            "since_ms": self._since_ms,
            "at_ms": time.time_ns() // 1_000_000,
            "metrics": self._metrics,
        }

    def _add(self, name: str, labels: dict[str, str]) -> Series:
        metric = METRICS[name]
        assert set(labels) == set(metric.labels), (name, labels)
        found: Series = {label: _label(text) for label, text in labels.items()}
        key = (name, *found.values())
        if key not in self._known:
            self._known[key] = found
            self._metrics.setdefault(name, []).append(found)
        return self._known[key]


class MetricsWindow:
    """The metrics of some actors between two readings of their statuses.

    Every value is summed over the actors, and is None if none of them answered. Without an earlier
    reading there are no rates, and quantiles cover the time since each actor started.
    """

    def __init__(self, readings: Mapping[str, Readings]) -> None:
        self._readings = readings

    @classmethod
    def between(cls, before: Iterable[ActorStatus], after: Iterable[ActorStatus]) -> MetricsWindow:
        earlier = {status.name: status.figures for status in before}
        return cls(
            {
                status.name: (earlier.get(status.name), status.figures)
                for status in after
                if status.figures
            }
        )

    def of(self, actor: str) -> MetricsWindow:
        return self._select(lambda name: name == actor)

    @property
    def shards(self) -> MetricsWindow:
        return self._select(lambda name: name.startswith("shard-"))

    @property
    def services(self) -> MetricsWindow:
        return self._select(lambda name: name.startswith("service-"))

    @property
    def at_ms(self) -> int | None:
        return max((now["at_ms"] for _, now in self._readings.values()), default=None)

    @property
    def seconds(self) -> float | None:
        spans = [now["at_ms"] - then["at_ms"] for then, now in self._readings.values() if then]
        return max(spans) / 1_000 if spans else None

    def total(self, name: str, **labels: str) -> float | None:
        values = [total(now, name, **labels) for _, now in self._readings.values()]
        return sum(values) if values else None

    def totals(self, name: str, label: str, **labels: str) -> Counter[str]:
        found: Counter[str] = Counter()
        for sample in self._series(name, **labels):
            found[sample[label]] += sample["value"]
        return found

    def rate(self, name: str, **labels: str) -> float | None:
        """Return a counter's increase per second. A restarted actor counts from zero."""
        rates = []
        for then, now in self._readings.values():
            start = _same_process(then, now)
            elapsed_ms = now["at_ms"] - (start["at_ms"] if start else now["since_ms"])
            if then and elapsed_ms > 0:
                increase = total(now, name, **labels) - total(start, name, **labels)
                rates.append(increase * 1_000 / elapsed_ms)
        return sum(rates) if rates else None

    def quantile(self, name: str, share: float, **labels: str) -> float | None:
        """Return None if nothing was measured. Actors up to 0.13.0 have no fine buckets."""
        counts = Counter[float]()
        for then, now in self._readings.values():
            for sign, reading in ((1, now), (-1, _same_process(then, now))):
                for histogram in series(reading, name, **labels):
                    for bound, count in histogram.get("buckets", ()):
                        counts[bound] += sign * count
        return quantile(sorted(counts.items()), share)

    def mean(self, name: str) -> float | None:
        """Return the mean of a histogram since the actors started."""
        count = self.total(name)
        return sum(histogram["sum"] for histogram in self._series(name)) / count if count else None

    def by(self, label: str, values: Iterable[str]) -> dict[str, MetricsWindow]:
        parts: dict[str, dict[str, Readings]] = {value: {} for value in values}
        for actor, (then, now) in self._readings.items():
            earlier = _split(then, label, parts) if then else {}
            for value, part in _split(now, label, parts).items():
                parts[value][actor] = (earlier.get(value), part)
        return {value: MetricsWindow(readings) for value, readings in parts.items()}

    def _select(self, is_wanted: Callable[[str], bool]) -> MetricsWindow:
        return MetricsWindow(
            {name: reading for name, reading in self._readings.items() if is_wanted(name)}
        )

    def _series(self, name: str, **labels: str) -> list[Series]:
        return [
            sample for _, now in self._readings.values() for sample in series(now, name, **labels)
        ]


def series(metrics: MetricValues | None, name: str, **labels: str) -> list[dict[str, Any]]:
    """Return the series that have these labels; an actor that did not answer has none."""
    assert name in METRICS, name
    found = ((metrics or {}).get("metrics") or {}).get(name, [])
    return [
        sample for sample in found if all(sample[label] == text for label, text in labels.items())
    ]


def total(metrics: MetricValues | None, name: str, **labels: str) -> float:
    values: list[float] = [
        sample["value"] if "value" in sample else sample["count"]
        for sample in series(metrics, name, **labels)
    ]
    return sum(values)


def quantile(buckets: Sequence[tuple[float, int]], share: float) -> float | None:
    """Return the upper bound of the bucket that has a quantile; `share` 0.99 is p99."""
    rank = sum(count for _, count in buckets) * share
    below = 0
    for bound, count in buckets:
        below += count
        if count and below >= rank:
            return bound
    return None


def database_bytes(path: Path) -> int:
    return sum(_bytes(name) for name in (str(path), f"{path}-wal"))


def directory_bytes(path: Path) -> int:
    try:
        with os.scandir(path) as entries:
            return sum(_bytes(entry.path) for entry in entries)
    except OSError:
        return 0


def free_bytes(path: Path) -> int:
    try:
        found = os.statvfs(path)
    except OSError:
        return 0
    return found.f_bavail * found.f_frsize


def _same_process(then: MetricValues | None, now: MetricValues) -> MetricValues | None:
    """Return the earlier reading, unless the actor has been restarted since."""
    return then if then and then["since_ms"] == now["since_ms"] else None


def _split(metrics: MetricValues, label: str, values: Iterable[str]) -> dict[str, MetricValues]:
    parts: dict[str, MetricValues] = {value: metrics | {"metrics": {}} for value in values}
    for name, found in metrics["metrics"].items():
        for sample in found:
            if sample.get(label) in parts:
                parts[sample[label]]["metrics"].setdefault(name, []).append(sample)
    return parts


def _label(text: str) -> str:
    """Convert a label's value to ASCII, as Ray requires; a service's code may be any text."""
    plain: str = redact(str(text))
    return plain.encode("ascii", "backslashreplace").decode()[:LABEL_LENGTH_MAX]


def _bytes(path: str) -> int:
    try:
        return os.stat(path).st_size  # noqa: PTH116 - called often, and a Path for each is slow
    except OSError:
        # The file was deleted or renamed in the meantime.
        return 0
