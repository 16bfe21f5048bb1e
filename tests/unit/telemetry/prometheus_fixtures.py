"""Shared by the tests of `prometheus.py` in tests/unit and tests/system."""

from __future__ import annotations

from raytx.histogram import Histogram
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.wire.statuses import ActorStatus


def status_of_a_shard() -> ActorStatus:
    figures = MetricsSnapshot(0)
    histogram = Histogram()
    figures.value("transactions", 7, saga="buy", outcome="aborted", code='said "no"\\')
    figures.value("open", 2)
    histogram.observe(4)
    figures.histogram("append_ms", histogram)
    return ActorStatus(name="shard-0", figures=figures.plain())
