"""An event log that keeps its events for the test."""

from __future__ import annotations

from raytx.wire.log_messages import (
    AppendReply,
    AppendRequest,
    AppendResult,
    AppendStatus,
    TakeReply,
    TakeRequest,
)
from raytx.wire.records import Decided


class RecordedLog:
    """Stores whatever a shard appends."""

    def __init__(self) -> None:
        self.appended: list[str] = []

    async def take(self, request: TakeRequest) -> TakeReply:
        return TakeReply(
            schema=1, epochs=[1] * len(request.partitions), open=[], watermark_ms=0, restarts=0
        )

    async def load(self, keys: list[str], transactions: list[str]) -> list:
        return []

    async def append(self, request: AppendRequest) -> AppendReply:
        self.appended += [type(item.record).__name__ for item in request.records]
        records = [item.record for item in request.records]
        return AppendReply(
            1,
            [
                AppendResult(AppendStatus.STORED, record if isinstance(record, Decided) else None)
                for record in records
            ],
        )
