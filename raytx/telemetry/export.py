"""Periodically exports an actor's metrics to Ray's agent, from which Prometheus scrapes them.

A histogram is exported as counters (one per bucket with the label `le`, plus `_sum` and `_count`),
which `histogram_quantile` reads as usual. Ray's own Histogram would cost one call per value, both
in the actor and in the agent.

Counters are incremented by the change since the last export, because Ray's agent keeps a counter's
total when an actor restarts.

Ray keeps reporting a dead actor's gauges for about 20 s.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from typing import Any

from raytx.telemetry.event_log import log_event
from raytx.telemetry.metric_names import (
    ACTOR,
    BUCKET_LABEL,
    DEPLOYMENT,
    METRICS,
    PREFIX,
    Metric,
    Type,
    deployment_label,
    described,
)

# The exporter yields to the event loop after this many series.
SERIES_AT_ONCE = 32
# Only every second histogram bucket is exported, because each bucket is a separate series in Ray's
# agent.
BUCKET_STEP = 2
# The shipped alerts compare percentiles with this. Without a bucket of its own, Prometheus would
# interpolate across it, and raise an alert for latencies of 3 s.
ALERT_BOUND_MS = 5_000
Labels = dict[str, str]


async def export(
    actor: str, namespace: str, gather: Callable[[], dict[str, Any]], every_ms: int
) -> None:
    """Export an actor's metrics forever; return at once if `every_ms` is 0 or Ray is absent.

    The actor's `namespace` is passed in because Ray's runtime context reports the job's namespace
    instead.
    """
    # Importing Ray takes a second, so export only if Ray is already imported. In an actor, it
    # always is.
    ray = sys.modules.get("ray")
    if not every_ms or ray is None or not ray.is_initialized():
        return

    labels = {ACTOR: actor, DEPLOYMENT: deployment_label(namespace)}
    await Exporter(labels, gather, RaySink()).run(every_ms)


class Exporter:
    """Exports the changes since the last export; runs on the actor's event loop."""

    def __init__(self, labels: Labels, gather: Callable[[], dict[str, Any]], sink: RaySink) -> None:
        self._labels = labels
        self._gather = gather
        self._sink = sink
        # The total of each counter when it was last exported.
        self._exported: dict[tuple[str, ...], float] = {}
        # The gauges that name a transaction. Ray would keep their last values after it has ended.
        self._passing: list[tuple[str, Labels]] = []

    async def run(self, every_ms: int) -> None:
        is_logged = False
        while True:
            await asyncio.sleep(every_ms / 1_000)
            try:
                await self.flush()
            except Exception as error:  # noqa: BLE001 - metrics must never disturb the actor
                if not is_logged:
                    message = f"{type(error).__name__}: {error}"
                    log_event("metrics_failed", level="WARNING", message=message)
                is_logged = True

    async def flush(self) -> None:
        passing = []
        for number, (name, labels, amount, rises) in enumerate(
            samples(self._gather()["metrics"]), start=1
        ):
            labels.update(self._labels)
            if rises:
                self._raise(name, labels, amount)
            else:
                self._sink.set(name, labels, amount)
                if "transaction" in labels:
                    passing.append((name, labels))
            if number % SERIES_AT_ONCE == 0:
                await asyncio.sleep(0)
        for name, labels in (key for key in self._passing if key not in passing):
            self._sink.set(name, labels, 0)
        self._passing = passing

    def _raise(self, name: str, labels: Labels, total: float) -> None:
        key = (name, *labels.values())
        added = total - self._exported.get(key, 0)
        if added > 0:
            self._sink.add(name, labels, added)
            self._exported[key] = total


def samples(metrics: dict[str, list[dict[str, Any]]]) -> Iterator[tuple[str, Labels, float, bool]]:
    """Yield (name, labels, value, is a counter); names lack Ray's prefix and suffix."""
    for name, found in metrics.items():
        metric = METRICS[name]
        for series in found:
            labels = {label: series[label] for label in metric.labels}
            if metric.type is Type.HISTOGRAM:
                yield from _histogram(metric, series, labels)
            else:
                yield PREFIX + name, labels, series["value"], metric.type is Type.COUNTER


class RaySink:
    """Passes samples to Ray's metrics API, creating each metric when it is first used."""

    def __init__(self) -> None:
        self._metrics: dict[str, Any] = {}

    def add(self, name: str, labels: Labels, amount: float) -> None:
        self._metric("Counter", name).inc(amount, labels)

    def set(self, name: str, labels: Labels, value: float) -> None:
        self._metric("Gauge", name).set(value, labels)

    def _metric(self, kind: str, name: str) -> Any:
        if name not in self._metrics:
            # Import Ray late, because CLI commands import this module too and should not wait for
            # Ray to load.
            from ray.util import metrics  # noqa: PLC0415

            about, labels = described(name.removeprefix(PREFIX))
            self._metrics[name] = getattr(metrics, kind)(name, about, (*labels, ACTOR, DEPLOYMENT))
        return self._metrics[name]


def _histogram(
    metric: Metric, series: dict[str, Any], labels: Labels
) -> Iterator[tuple[str, Labels, float, bool]]:
    below = 0
    base = PREFIX + metric.name
    for number, (bound, count) in enumerate(
        zip([*series["bounds"], "+Inf"], series["counts"], strict=True)
    ):
        below += count
        if number % BUCKET_STEP == 0 or bound in (ALERT_BOUND_MS, "+Inf"):
            yield f"{base}_bucket", {**labels, BUCKET_LABEL: str(bound)}, below, True
    yield f"{base}_sum", labels, series["sum"], True
    yield f"{base}_count", dict(labels), series["count"], True
