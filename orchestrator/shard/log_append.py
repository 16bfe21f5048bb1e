"""Groups a shard's log appends. Records are queued while the previous append is in flight."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

from raytx.errors import IndefiniteError
from raytx.histogram import Histogram
from raytx.rpc.bundling import BUNDLE_MAX, count_that_fits
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import (
    AppendReply,
    AppendRequest,
    AppendResult,
    AppendStatus,
    EpochRecord,
)
from raytx.wire.records import (
    RECORD_SCHEMA,
    Acknowledged,
    Begun,
    Decided,
    Ended,
    Record,
    Signalled,
    Staged,
)

# How long a record that nobody waits for is held back, to be grouped with other records. Losing an
# Ended only causes idempotent messages to be resent, and an early Begun has had no effect yet.
DELAY_S = 0.05
RETRY_S_MIN = 0.02
RETRY_S_MAX = 0.5
# The size limit for the inputs, results and events in one append. A larger record is sent alone.
GROUP_BYTES_MAX = 32 * 1024 * 1024


class AppendPort(Protocol):
    """The part of the log's interface that an appender needs."""

    async def append(self, request: AppendRequest) -> AppendReply:
        """Append a group.

        Raises:
            IndefiniteError: the records may or may not be durable.
        """


class Appender:
    """Appends records in order.

    While the outcome of an append is unknown, the appender resends that group and sends no other
    records.

    Args:
        port: the log.
        shard: index of the shard.
        incarnation: the shard's incarnation. Sequence numbers are counted per incarnation, so that
            the log can drop late duplicates.
        epochs: the epoch under which this shard holds each partition. The mapping changes while the
            appender runs.
        deliver: receives the results of every durable group, and the log's reply.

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
        self.appended = Histogram()
        self.took_ms = Histogram()
        self._sequence = 0
        self._queue: list[Record] = []
        # Whether somebody waits for a queued record.
        self._is_urgent = False
        self._running: asyncio.Task[None] | None = None
        self._delayed: asyncio.TimerHandle | None = None

    @property
    def waiting(self) -> int:
        """The number of records queued behind the append in flight."""
        return len(self._queue)

    def add(self, records: Sequence[Record], early: Collection[str] = ()) -> None:
        """Queue records; see `Effects.early`.

        An append is sent at once, unless one is in flight or nobody waits for any queued record.
        """
        self._queue.extend(records)
        self._is_urgent = self._is_urgent or not all(_may_wait(record, early) for record in records)
        if self._running is None and self._queue:
            self._start(urgent=self._is_urgent)

    def hurry(self) -> None:
        """Append the queued records without further delay."""
        self._is_urgent = bool(self._queue)
        self.add(())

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
            self._start(urgent=self._is_urgent)

    async def _append(self) -> None:
        count = _count_that_fits(self._queue)
        group = self._queue[:count]
        self._queue = self._queue[count:]
        self._is_urgent = bool(self._queue)
        records: list[EpochRecord] = []
        fenced: list[tuple[Record, AppendResult]] = []
        for record in group:
            epoch = self._epochs.get(partition_of(record.transaction))
            if epoch is None:
                fenced.append((record, AppendResult(AppendStatus.FENCED)))
            else:
                records.append(EpochRecord(epoch, record))
        reply = await self._durable(records)
        sent = [record.record for record in records]
        # Requeue the unanswered records. The log answers only the first records of a group if a
        # full reply would be too large.
        self._queue[:0] = sent[len(reply.results) :]
        self._is_urgent |= len(reply.results) < len(sent)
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


def _may_wait(record: Record, early: Collection[str]) -> bool:
    kind = type(record)
    return kind is Ended or kind is Acknowledged or (kind is Begun and record.transaction in early)


def _count_that_fits(queue: list[Record]) -> int:
    return count_that_fits(queue[:BUNDLE_MAX], _length, GROUP_BYTES_MAX)


def _length_of_decision(record: Decided) -> int:
    length = 0
    for votes in record.votes:
        for row in votes.rows:
            length += len(row)
    if (end := record.flow) is None:
        return length
    for step in end.performs:
        length += len(step.request)
    for answer in end.answers:
        length += len(answer.result)
    return length + len(end.value)


def _length(record: Record) -> int:
    if isinstance(record, Begun):
        return len(record.input)
    if isinstance(record, Decided):
        return _length_of_decision(record)
    if isinstance(record, Staged):
        return sum(len(answer.result) for answer in record.answers)
    return len(record.body) if isinstance(record, Signalled) else 0
