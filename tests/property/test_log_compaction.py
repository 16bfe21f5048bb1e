"""After incremental compaction, the log passes verification and keeps only needed records."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from property.memory_directory import RESERVED_BYTES, memory_directory
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.storage.sqlite.schema import create_log
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.wire.ids import began_ms_of, make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.records import Begun, Decided, Decision, Ended, Parked, Record

NOW = 1_700_000_000_000
RETENTION_MS = 10_000
PICK = st.integers(0, 5)


class Compaction(RuleBasedStateMachine):
    """Transactions begin, park and end as time passes, while the log is purged and reopened."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = memory_directory()
        self.path = Path(self.directory.name) / "log.sqlite"
        create_log(self.path)
        self.now_ms = NOW
        self.sequence = 0
        self.counter = 0
        # The number of records by transaction.
        self.records: dict[str, int] = {}
        self.parked: set[str] = set()
        self.open: list[str] = []
        self.ended: dict[str, int] = {}
        self.store = self.opened()

    @initialize()
    def take(self) -> None:
        self.store.take(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            ),
            self.now_ms,
        )

    @rule(count=st.integers(1, 6), late_ms=st.sampled_from([0, 0, 3_000, 40_000]))
    def begin(self, count: int, late_ms: int) -> None:
        """Begin a transaction, sometimes on a shard whose clock is behind."""
        for _ in range(count):
            self.counter += 1
            txn = make_id(self.now_ms - late_ms, 7, 1, self.counter)
            self.open.append(txn)
            self.records[txn] = 2
            self.append(
                Begun(
                    txn,
                    txn,
                    fingerprint=b"",
                    flow="order",
                    version=1,
                    input=b"",
                    began_ms=began_ms_of(txn),
                    deadline_ms=NOW,
                    duration_ms=1,
                ),
                Decided(txn, Decision.COMMIT, self.now_ms),
            )

    @rule(pick=PICK)
    def park(self, pick: int) -> None:
        if self.open:
            txn = self.open[pick % len(self.open)]
            code = "" if txn in self.parked else "E_X"
            self.parked ^= {txn}
            self.records[txn] += 1
            self.append(Parked(txn, "a", code, message="", at_ms=self.now_ms))

    @rule(pick=PICK, count=st.integers(1, 6))
    def end(self, pick: int, count: int) -> None:
        for txn in self.open[pick : pick + count]:
            self.open.remove(txn)
            self.records[txn] += 1
            self.ended[txn] = self.now_ms
            self.append(Ended(txn, self.now_ms))

    @rule(ms=st.integers(1, 15_000))
    def wait(self, ms: int) -> None:
        self.now_ms += ms

    @rule(limit=st.integers(1, 8))
    def purge(self, limit: int) -> None:
        self.store.purge(self.now_ms, limit)

    @rule()
    def reopen(self) -> None:
        self.store.close()
        self.store = self.opened()

    @invariant()
    def it_verifies(self) -> None:
        reader = LogReader(SqliteLogSnapshot(self.path))
        assert reader.verify() == []
        known = {summary.transaction for summary in reader.iterate()}
        assert known >= set(self.open) | {
            txn for txn, ms in self.ended.items() if ms >= self.store.watermark_ms
        }
        for txn in known:
            assert len(reader.history(txn)) == self.records[txn]
        reader.close()

    def teardown(self) -> None:
        """After enough purges, only needed records precede the first unexpired record."""
        for _ in range(len(self.records) + 5):
            self.now_ms += 1_000
            self.store.purge(self.now_ms, 50)
        self.store.close()
        with closing(sqlite3.connect(self.path)) as connection, connection:
            known = {txn for (txn,) in connection.execute("SELECT txn FROM transactions")}
            young = {txn for txn in known if began_ms_of(txn) >= self.store.watermark_ms}
            (count,) = connection.execute("SELECT COUNT(*) FROM records").fetchone()
        connection.close()
        if not young:
            assert count == sum(self.records[txn] for txn in known)
        self.directory.cleanup()

    def opened(self) -> LogStore:
        return LogStore(
            SqliteLogTables(self.path, "run", reserved_bytes=RESERVED_BYTES),
            "run",
            RETENTION_MS,
            clock=lambda: self.now_ms,
        )

    def append(self, *records: Record) -> None:
        self.sequence += 1
        request = AppendRequest(
            schema=1,
            shard=0,
            incarnation="first",
            sequence=self.sequence,
            records=[EpochRecord(1, record) for record in records],
        )
        self.store.append([request], self.now_ms)


Compaction.TestCase.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)
TestCompaction = Compaction.TestCase
