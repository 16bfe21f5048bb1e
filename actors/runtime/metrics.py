"""The metrics of a service."""

import time
from collections.abc import Mapping
from typing import Any

from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.rounds.in_doubt import InDoubtTracker
from raytx.actors.runtime.stored_state.store import Store
from raytx.histogram import Histogram
from raytx.telemetry.metric_names import VOTE_AGE_MS_MAX
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.wire.messages import Kind, Status
from raytx.wire.statuses import DatabaseReport

_KINDS = list(Kind)
_STATUSES = list(Status)


class ServiceMeter:
    """The counters of one service process; used from its event loop.

    The caller updates `refused`, which counts the refused connections by reason. `began_s` is the
    monotonic start time of the running round.
    """

    def __init__(self, service: str, refused: Mapping[str, int]) -> None:
        self.since_ms = time.time_ns() // 1_000_000
        self.answers = [[0] * len(_STATUSES) for _ in _KINDS]
        self.messages = Histogram()
        self.took_ms = Histogram()
        self.inquiries = 0
        self.wounds = 0
        self.began_s = 0.0
        self.is_provider_down = False
        # The status of the service's own database, if it has one.
        self.database: DatabaseReport | None = None
        self._service = service
        self._refused = refused

    def finished(self, messages: int, now_s: float) -> None:
        self.messages.observe(messages)
        self.took_ms.observe((now_s - self.began_s) * 1_000)

    def snapshot(
        self,
        store: Store | None,
        in_doubt: InDoubtTracker | None = None,
        pending: int = 0,
        locking: SerializableRunner | None = None,
    ) -> dict[str, Any]:
        """Return a service's metrics. If there is no store, report only that it is not serving."""
        metrics = MetricsSnapshot(self.since_ms)
        service = self._service
        metrics.value("serving", int(store is not None))
        metrics.refused(self._refused)
        if store is None:
            return metrics.plain()
        metrics.value("restarts", store.tables.restarts)
        metrics.value("epoch", store.tables.epoch)
        metrics.value("breaker", 2 if self.is_provider_down else 0, service=service)
        metrics.value("pending", pending, service=service)
        # A locking step has no ledger row before its decision, so count the tracked steps instead.
        # All locking steps are tracked, except those of holds, which have their own metric.
        held = store.open_rows.count if locking is None else len(in_doubt or ())
        metrics.value("held", held, service=service)
        metrics.value("in_doubt", in_doubt.in_doubt if in_doubt else 0, service=service)
        metrics.value("inquiries", self.inquiries, service=service)
        metrics.histogram("batch_messages", self.messages, service=service)
        metrics.histogram("batch_ms", self.took_ms, service=service)
        metrics.histogram("commit_ms", store.tables.commit_ms)
        metrics.value("database_bytes", store.tables.size_bytes)
        if locking is not None:
            metrics.value("holds", len(locking.locks.holds.executions), service=service)
            metrics.value("lock_holders", locking.locks.holding, service=service)
            metrics.value("lock_waiters", locking.locks.waiting, service=service)
            metrics.value("locked_keys", locking.locks.locked_keys, service=service)
            metrics.value("lock_reruns", locking.reruns, service=service)
            metrics.value("wounds", self.wounds, service=service)
            metrics.histogram("lock_wait_ms", locking.wait_ms, service=service)
        if self.database is not None:
            self._add_votes(metrics, self.database)
        for kind, counts in zip(_KINDS, self.answers, strict=True):
            for status, count in zip(_STATUSES, counts, strict=True):
                if count:
                    labels = {"message": kind.name.lower(), "status": status.name.lower()}
                    metrics.value("answers", count, service=service, **labels)
        return metrics.plain()

    def _add_votes(self, metrics: MetricsSnapshot, database: DatabaseReport) -> None:
        labels = {"service": self._service, "database": database.name}
        metrics.value("database_votes", database.prepared, **labels)
        votes = database.votes
        oldest, age_ms = (votes[0].transaction, votes[0].age_ms) if votes else ("", 0)
        # Each named transaction is a series of its own, so only the rare old ones are named.
        labels["transaction"] = oldest if age_ms >= VOTE_AGE_MS_MAX else ""
        metrics.value("database_vote_age_ms", age_ms, **labels)
