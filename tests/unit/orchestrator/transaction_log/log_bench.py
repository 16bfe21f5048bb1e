"""A log store for tests, with functions that make requests and records and check the replies."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.wire.ids import make_id
from raytx.wire.log_messages import (
    AppendReply,
    AppendRequest,
    AppendResult,
    AppendStatus,
    EpochRecord,
    TakeReply,
    TakeRequest,
)
from raytx.wire.records import Begun, Decided, Decision, Record, StoredTransaction

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

NOW = 1_700_000_000_000
DAY = 24 * 3_600_000
COMMIT = Decision.COMMIT
ABORT = Decision.ABORT


class Log:
    """A store with one shard that numbers its appends."""

    def __init__(self, path: Path, retention_ms: int = 7 * DAY) -> None:
        self.path = path
        self.retention_ms = retention_ms
        # Each clock reading is years after the previous one, so that the watermark can rise at
        # once.
        self.clock: Callable[[], int] = itertools.count(0, 1_000 * DAY).__next__
        self.store = LogStore(self.open_tables("run"), "run", retention_ms, clock=self.clock)
        self.sequence = 0
        self.counter = 0
        self.epoch = 0

    def open_tables(self, run: str):
        return SqliteLogTables(self.path, run)

    def reopen(self, run: str = "run") -> None:
        self.store.close()
        self.store = LogStore(self.open_tables(run), run, self.retention_ms, clock=self.clock)

    def take(
        self, incarnation: str = "first", shard: int = 0, run: str = "run", now_ms: int = NOW
    ) -> TakeReply:
        reply = self.store.take(
            TakeRequest(
                schema=1,
                shard=shard,
                incarnation=incarnation,
                partitions=[7, 8],
                pid=1,
                deployment_run=run,
            ),
            now_ms,
        )
        self.epoch = reply.epochs[0]
        self.sequence = 0
        return reply

    def id(self, at_ms: int = NOW, epoch: int | None = None) -> str:
        self.counter += 1
        return make_id(at_ms, 7, self.epoch if epoch is None else epoch, self.counter)

    def request(
        self, *records: Record, incarnation: str = "first", epoch: int | None = None
    ) -> AppendRequest:
        self.sequence += 1
        epoch = self.epoch if epoch is None else epoch
        return AppendRequest(
            schema=1,
            shard=0,
            incarnation=incarnation,
            sequence=self.sequence,
            records=[EpochRecord(epoch, record) for record in records],
        )

    def append(self, *records: Record, now_ms: int = NOW, **where: object) -> list[AppendResult]:
        (reply,) = self.store.append([self.request(*records, **where)], now_ms)
        return reply.results

    def begin(self, key: str, at_ms: int = NOW) -> str:
        txn = self.id(at_ms)
        assert self.append(begun(txn, key), now_ms=at_ms) == [AppendResult(AppendStatus.STORED)]
        return txn


def begun(txn: str, key: str, fingerprint: bytes = b"a" * 16) -> Begun:
    return Begun(
        txn,
        key,
        fingerprint,
        "order",
        version=1,
        input=b"input",
        began_ms=NOW,
        deadline_ms=NOW + 30_000,
        duration_ms=30_000,
        business_key="order-1",
    )


def decided(txn: str, decision: Decision, code: str = "") -> Decided:
    return Decided(txn, decision, NOW, code)


def statuses(results: list[AppendResult]) -> list[str]:
    return [result.status.name for result in results]


def only(results: list[AppendResult]) -> AppendResult:
    (result,) = results
    return result


def sole(replies: list[AppendReply]) -> AppendReply:
    (reply,) = replies
    return reply


def stored(reply: TakeReply, txn: str) -> StoredTransaction:
    return next(found for found in reply.open if found.begun.transaction == txn)
