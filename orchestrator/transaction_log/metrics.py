"""Metrics of the transaction log, and of the disk that all databases share."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from raytx.orchestrator.storage.place import Loss, Place
from raytx.orchestrator.telemetry.metrics import MetricsSnapshot, directory_bytes, free_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raytx.orchestrator.transaction_log.group_commit import LogWriter
    from raytx.orchestrator.transaction_log.store import LogStore


def log_metrics(
    refused: Mapping[str, int],
    since_ms: int,
    place: Place,
    store: LogStore | None,
    writer: LogWriter | None,
    *,
    losses: Sequence[Loss] = (),
) -> dict[str, Any]:
    """The log's metrics; without a store, while it recovers, only that it does not serve.

    Args:
        refused: connections that its endpoint refused, by reason.
        since_ms: when its process began to count, Unix ms.
        place: the deployment's.
        store: the open log.
        writer: of the store.
        losses: the recent ones.
    """
    figures = MetricsSnapshot(since_ms)
    figures.value("serving", int(store is not None))
    figures.refused(refused)
    if store is None or writer is None:
        return figures.plain()
    figures.value("restarts", store.tables.restarts)
    figures.value("epoch", store.tables.epoch)
    figures.value("log_open", store.open_count)
    figures.value("log_queue", writer.waiting)
    figures.value("log_appends", writer.appended)
    figures.value("log_records", writer.records.sum)
    figures.histogram("log_commit_records", writer.records)
    figures.histogram("commit_ms", store.tables.commit_ms)
    parked = store.parked_codes()
    figures.value("parked", len(parked))
    for code, count in Counter(code for codes in parked for code in codes).items():
        figures.value("parked_steps", count, code=code)
    figures.value("database_bytes", store.tables.size_bytes)
    if store.tables.is_remote:
        figures.value("database_away", int(bool(store.tables.waiting_for)))
        figures.value("database_losses", len(losses))
        figures.value("lost_decisions", sum(one.decisions for one in losses))
    figures.value("log_files_bytes", directory_bytes(place.path / "logs"))
    figures.value("disk_free_bytes", free_bytes(place.path))
    return figures.plain()
