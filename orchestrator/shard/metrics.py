"""A shard's metrics, collected from its core and from the surrounding actor."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Protocol

from raytx.histogram import Histogram
from raytx.orchestrator.core.counters import OTHER
from raytx.orchestrator.shard.scheduler import Scheduler
from raytx.shared_policy.circuit_breaker import BreakerState
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.wire.statuses import RefusedSubmits

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raytx.orchestrator.core.coordinator import Coordinator
    from raytx.orchestrator.core.effects import LogEvent
    from raytx.orchestrator.shard.log_append import Appender

SERIES_MAX = 512
COMMITTED = "committed"
ABORTED = "aborted"


class Outstanding(Protocol):
    """The part of a service's client that the metrics read."""

    @property
    def outstanding(self) -> int:
        """The number of messages that are queued or unanswered."""


class ShardMeter:
    """The counters of one incarnation of a shard, updated on its event loop.

    Args:
        refused: how many connections this shard closed because of invalid traffic, by reason.

    Attributes:
        fenced: how often a service or the log refused this shard's epoch.
        refusals: the refused requests, by code.
    """

    def __init__(self, refused: Mapping[str, int]) -> None:
        self._refused = refused
        self.since_ms = time.time_ns() // 1_000_000
        self.fenced = 0
        self._noticed: dict[tuple[str, str, str], int] = {}
        self.refusals: dict[str, RefusedSubmits] = {}

    def notice(self, notice: LogEvent) -> None:
        """Count an event that the core reported."""
        if notice.event in _NOTICED:
            self._count(notice.event, notice.service, notice.code)

    def lost(self, service: str) -> None:
        """Count an occasion on which a service stopped answering."""
        self._count("service_lost", service, "")

    def rejected(self, code: str, message: str) -> None:
        """Count a request that was refused before anything was begun."""
        count = self.refusals[code].count + 1 if code in self.refusals else 1
        self.refusals[code] = RefusedSubmits(count, time.time_ns() // 1_000_000, message)

    def snapshot(
        self,
        core: Coordinator | None,
        appender: Appender | None,
        services: Mapping[str, Outstanding],
        restarts: int,
        schedulers: Sequence[Scheduler] = (),
    ) -> dict[str, Any]:
        """Return all metrics, or only the process's metrics while recovery is under way."""
        figures = MetricsSnapshot(self.since_ms)
        figures.value("serving", int(appender is not None))
        figures.value("restarts", restarts)
        figures.refused(self._refused)
        if core is None or appender is None:
            return figures.plain()
        figures.value("epoch", max(core.epochs.values(), default=0))
        figures.value("partitions", len(core.epochs))
        figures.value("open", core.open_count)
        _transactions(figures, core)
        _services(figures, core, services)
        _locks(figures, core)
        figures.value("wakes", core.wakes)
        figures.value("stuck_schedules", sum(bool(scheduler.code) for scheduler in schedulers))
        figures.value("sales_held", int(core.repeats.holds_sales))
        self._events(figures)
        figures.value("append_queue", appender.waiting)
        figures.histogram("append_records", appender.appended)
        figures.histogram("append_ms", appender.took_ms)
        return figures.plain()

    def _count(self, event: str, service: str, code: str) -> None:
        key = (event, service, code)
        # Services choose their codes freely, so the number of series is limited.
        if key not in self._noticed and len(self._noticed) >= SERIES_MAX:
            key = (event, service, OTHER)
        self._noticed[key] = self._noticed.get(key, 0) + 1

    def _events(self, figures: MetricsSnapshot) -> None:
        figures.value("fenced", self.fenced)
        for code, refused in self.refusals.items():
            figures.value("rejected", refused.count, code=code)
        by_service: dict[tuple[str, str], int] = {}
        for (event, service, code), count in self._noticed.items():
            if event == "retry":
                figures.value("retries", count, service=service, code=code)
            elif event == "parked":
                figures.value("parkings", count, service=service, code=code)
            elif event in _BY_SERVICE:
                by_service[event, service] = by_service.get((event, service), 0) + count
        for (event, service), count in by_service.items():
            figures.value(_BY_SERVICE[event], count, service=service)


_BREAKERS = {BreakerState.CLOSED: 0, BreakerState.HALF_OPEN: 1, BreakerState.OPEN: 2}
_NOTICED = frozenset({"retry", "parked", "attempt_timeout"})
_BY_SERVICE = {"attempt_timeout": "timeouts", "service_lost": "service_lost"}


def _transactions(figures: MetricsSnapshot, core: Coordinator) -> None:
    for (flow, code), histogram in core.counts.decided.items():
        figures.value("transactions", histogram.count, saga=flow, outcome=_outcome(code), code=code)
    for name, found in (("decide_ms", core.counts.decided), ("end_ms", core.counts.ended)):
        merged: dict[tuple[str, str], Histogram] = {}
        for (flow, code), histogram in found.items():
            merged.setdefault((flow, _outcome(code)), Histogram()).add(histogram)
        for (flow, outcome), histogram in merged.items():
            figures.histogram(name, histogram, saga=flow, outcome=outcome)


def _services(
    figures: MetricsSnapshot, core: Coordinator, services: Mapping[str, Outstanding]
) -> None:
    for name, caller in services.items():
        figures.value("outstanding", caller.outstanding, service=name)
    for name, report in core.breakers.items():
        figures.value("breaker", _BREAKERS[BreakerState(report.state)], service=name)
    for name, service in core.service_limits.services.items():
        figures.value("waiting", service.waiting, service=name)
        for phase, answers in (("prepare", service.prepared), ("finish", service.finished)):
            for step, histogram in answers.items():
                figures.histogram("step_ms", histogram, service=name, step=step, phase=phase)


def _locks(figures: MetricsSnapshot, core: Coordinator) -> None:
    for service in sorted(core.executions.serializable):
        figures.value("lock_waits", core.executions.waits[service], service=service)
    if core.executions.serializable:
        figures.value("chained", core.executions.chains.chained)
    for flow, count in core.executions.restarts.items():
        figures.value("lock_restarts", count, saga=flow)


def _outcome(code: str) -> str:
    return ABORTED if code else COMMITTED
