"""Batches a shard's log appends. Records are queued while the previous append is in flight."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from raytx.orchestrator.core.counters import Histogram
from raytx.orchestrator.errors import IndefiniteError
from raytx.orchestrator.rpc.batching import BATCH_MAX, count_that_fits
from raytx.orchestrator.wire.ids import partition_of
from raytx.orchestrator.wire.records import (
    RECORD_SCHEMA,
    AppendReply,
    AppendRequest,
    AppendResult,
    AppendStatus,
    Begun,
    Decided,
    Ended,
    EpochRecord,
    Record,
    Signalled,
    Staged,
)

# How long Ended records wait to be batched with other records. The delay is safe, because losing an
# Ended record only causes idempotent messages to be resent.
DELAY_S = 0.05
RETRY_S_MIN = 0.02
RETRY_S_MAX = 0.5
# The size limit for the inputs, results and events in one append. A larger record is sent alone.
BATCH_BYTES_MAX = 32 * 1024 * 1024


class AppendPort(Protocol):
    """The part of the log's interface that an appender needs."""

    async def append(self, request: AppendRequest) -> AppendReply:
        """Append a batch.

        Raises:
            IndefiniteError: the records may or may not be durable.
        """


class Appender:
    """Appends records in order.

    While the outcome of an append is unknown, the appender resends that batch and sends no other
    records.

    Args:
        port: the log.
        shard: index of the shard.
        incarnation: the shard's incarnation. Sequence numbers are counted per incarnation, so that
            the log can drop late duplicates.
        epochs: the epoch under which this shard holds each partition. The mapping changes while the
            appender runs.
        deliver: receives the results of every durable batch, and the log's reply.

    Attributes:
        appended: how many records each append had.
        took_ms: from sending an append until it is known to be durable.
    """

    def __init__(
        self,
        port: AppendPort,
        *,
        shard: int,
        incarnation: str,
        epochs: Mapping[int, int],
        deliver: Callable[[Sequence[tuple[Record, AppendResult]], AppendReply], None],
    ) -> None:
        self._port = port
        self._shard = shard
        self._incarnation = incarnation
        self._epochs = epochs
        self._deliver = deliver
        self.appended, self.took_ms = Histogram(), Histogram()
        self._sequence = 0
        self._queue: list[Record] = []
        self._running: asyncio.Task[None] | None = None
        self._delayed: asyncio.TimerHandle | None = None

    @property
    def waiting(self) -> int:
        """The number of records queued behind the append in flight."""
        return len(self._queue)

    def add(self, records: Sequence[Record]) -> None:
        """Queue records.

        An append is sent at once, unless one is in flight or only `Ended` records are queued.
        """
        if not records:
            return
        self._queue.extend(records)
        if self._running is None:
            self._start(urgent=not all(isinstance(record, Ended) for record in records))

    def _start(self, *, urgent: bool) -> None:
        loop = asyncio.get_running_loop()
        if not urgent:
            self._delayed = self._delayed or loop.call_later(
                DELAY_S, lambda: self._start(urgent=True)
            )
            return
        if self._delayed is not None:
            self._delayed.cancel()
            self._delayed = None
        if self._running is None and self._queue:
            self._running = loop.create_task(self._append())
            self._running.add_done_callback(self._stopped)

    def _stopped(self, task: asyncio.Task[None]) -> None:
        self._running = None
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error
        if self._queue:
            self._start(urgent=not all(isinstance(record, Ended) for record in self._queue))

    async def _append(self) -> None:
        count = _count_that_fits(self._queue)
        # Send records that end work before records that begin work, and otherwise keep their order.
        if count < len(self._queue):
            self._queue.sort(key=_begins)
            count = _count_that_fits(self._queue)
        batch, self._queue = self._queue[:count], self._queue[count:]
        records: list[EpochRecord] = []
        fenced: list[tuple[Record, AppendResult]] = []
        for record in batch:
            epoch = self._epochs.get(partition_of(record.transaction))
            if epoch is None:
                fenced.append((record, AppendResult(AppendStatus.FENCED)))
            else:
                records.append(EpochRecord(epoch, record))
        reply = await self._durable(records)
        sent = [one.record for one in records]
        # Requeue the unanswered records. The log answers only the first records of a batch if a
        # full reply would be too large.
        self._queue[:0] = sent[len(reply.results) :]
        answered = zip(sent[: len(reply.results)], reply.results, strict=True)
        self._deliver([*answered, *fenced], reply)

    async def _durable(self, records: list[EpochRecord]) -> AppendReply:
        delay_s = RETRY_S_MIN
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        while True:
            self._sequence += 1
            request = AppendRequest(
                RECORD_SCHEMA, self._shard, self._incarnation, self._sequence, records
            )
            try:
                reply = await self._port.append(request)
            except IndefiniteError:
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 2, RETRY_S_MAX)
                continue
            if not reply.dropped:
                self.appended.observe(len(records))
                self.took_ms.observe((loop.time() - began_s) * 1_000)
                return reply


def _begins(record: Record) -> bool:
    return isinstance(record, Begun)


def _count_that_fits(queue: list[Record]) -> int:
    return count_that_fits(queue[:BATCH_MAX], _length, BATCH_BYTES_MAX)


def _length(record: Record) -> int:
    if isinstance(record, Begun):
        return len(record.input)
    if isinstance(record, Decided):
        end = record.flow
        if end is None:
            return 0
        requests = sum(len(step.request) for step in end.performs)
        return len(end.value) + requests + sum(len(answer.result) for answer in end.answers)
    if isinstance(record, Staged):
        return sum(len(answer.result) for answer in record.answers)
    return len(record.body) if isinstance(record, Signalled) else 0
