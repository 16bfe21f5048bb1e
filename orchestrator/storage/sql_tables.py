"""An owner's reads of its store, in the SQL that SQLite and PostgreSQL have in common."""

# ruff: noqa: S608 - queries are made of constants; `tables.py` explains the methods

from collections import Counter
from collections.abc import Collection, Sequence
from math import inf
from typing import Final

import msgspec

from raytx.orchestrator.storage.log_rows import (
    FLOW_KINDS,
    STAGE_KINDS,
    as_decided,
    bound_to,
    count_queues,
    is_whole,
    load_begun,
    load_parked,
    load_pauses,
    load_stored,
    records_of,
    stored_act,
    stored_sizes,
)
from raytx.orchestrator.storage.long_flows import LongFlows
from raytx.orchestrator.storage.tables import (
    ALL_ROWS,
    BEFORE_SLEEPERS,
    LEDGER_COLUMNS,
    LOCK_COLUMNS,
    OPEN_STATES,
    VOTE_COLUMNS,
    Columns,
    LogMemory,
    LogTables,
    OpenTransaction,
    Owner,
    ServiceTables,
    ShardProgress,
    Sql,
    key_range,
)
from raytx.orchestrator.wire.records import (
    WAKE_CANCELLED,
    Act,
    Begun,
    Sent,
    StoredTransaction,
    TransactionState,
    Woken,
)

# This many of the newest records are checked when the log is opened.
TAIL_RECORDS = 10_000
# Deletes a limited number of operator actions before a given time. The newest action is kept, so
# that the numbering continues.
FORGET_ACTS: Final = (
    "DELETE FROM acts WHERE number IN (SELECT number FROM acts WHERE at_ms < ? "
    "AND number < (SELECT MAX(number) FROM acts) ORDER BY number LIMIT ?)"
)
COMMITS: Final = f"FROM transactions WHERE state = {TransactionState.COMMITTED.value}"
UNSETTLED: Final = "SELECT txn FROM resolutions WHERE awaited > 0"
_NUMBERS = ("base_sequence", "last_record", "watermark_ms")
_HELD = (
    "SELECT t.txn, t.partition, t.begun_sequence, t.decided_sequence, "
    "(SELECT MAX(sequence) FROM parkings p WHERE p.txn = t.txn), "
    "(SELECT data FROM records d WHERE d.sequence = t.decided_sequence), "
    "t.parked, t.recoveries, t.taken_sequence FROM transactions t"
)

# This query skips from saga to saga in the index instead of reading every sleeper.
_DUE_SAGAS = """WITH RECURSIVE sagas (name) AS (
    SELECT min(saga) FROM sleepers
    UNION ALL
    SELECT (SELECT min(saga) FROM sleepers WHERE saga > name) FROM sagas WHERE name IS NOT NULL
) SELECT name FROM sagas WHERE (SELECT min(wake_ms) FROM sleepers WHERE saga = name) <= ?"""


def scan_state(
    sql: Sql, prefix: str, after: str | None, limit: int, *, reverse: bool
) -> list[Columns]:
    start, end = key_range(prefix, after, reverse=reverse)
    below, bounds = ("", [start]) if end is None else ("AND key < ? ", [start, end])
    return sql.rows(
        f"SELECT key, value, crc FROM {sql.prefix}state WHERE key >= ? {below}"
        f"ORDER BY key {'DESC ' if reverse else ''}LIMIT ?",
        [*bounds, min(limit, ALL_ROWS)],
    )


def load_lock_rows(sql: Sql, transactions: Sequence[str] | None = None) -> list[Columns]:
    query = f"SELECT {LOCK_COLUMNS} FROM {sql.prefix}locks"
    if transactions is None:
        return sql.rows(f"{query} ORDER BY txn, step")
    return sorted(sql.rows_in(f"{query} WHERE txn IN", transactions), key=lambda row: row[:2])


def load_vote_rows(sql: Sql) -> list[Columns]:
    return sql.rows(f"SELECT {VOTE_COLUMNS} FROM raytx_votes")


class SqlServiceTables(ServiceTables):
    sql: Sql

    def ledger_rows(self, transactions: Sequence[str]) -> list[Columns]:
        return self.sql.rows_in(
            f"SELECT {LEDGER_COLUMNS} FROM {self.sql.prefix}ledger WHERE txn IN", transactions
        )

    def values(self, keys: Sequence[str]) -> list[Columns]:
        return self.sql.rows_in(
            f"SELECT key, value, crc FROM {self.sql.prefix}state WHERE key IN", keys
        )

    def keys_from(self, start: str, limit: int) -> list[str]:
        query = f"SELECT key FROM {self.sql.prefix}state WHERE key >= ? ORDER BY key LIMIT ?"
        return [key for (key,) in self.sql.rows(query, (start, limit))]

    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> list[Columns]:
        return scan_state(self.sql, prefix, after, limit, reverse=reverse)

    def open_keys(
        self, after: tuple[str, str] = ("", ""), limit: int = ALL_ROWS
    ) -> list[tuple[str, str]]:
        found: list[Columns] = []
        for state in OPEN_STATES:
            # Ordering by the plain column could make the query scan the whole ledger by its primary
            # key.
            found += self.sql.rows(
                f"SELECT txn, step FROM {self.sql.prefix}ledger WHERE state = {state} "
                "AND txn >= ? AND (txn > ? OR step > ?) ORDER BY txn, step || '' LIMIT ?",
                (after[0], *after, limit),
            )
        return sorted(found)[:limit]

    def lock_rows(self, transactions: Sequence[str] | None = None) -> list[Columns]:
        return load_lock_rows(self.sql, transactions)

    def newest_transaction(self) -> str:
        return self.sql.value(f"SELECT max(txn) FROM {self.sql.prefix}ledger") or ""

    def epochs(self) -> dict[int, int]:
        return dict(self.sql.rows(f"SELECT partition, epoch FROM {self.sql.prefix}epochs"))


class SqlLogTables(LogTables):
    sql: Sql
    # A query hint that makes the engine use the index of open transactions.
    _OPEN_HINT = ""
    _long_flows: LongFlows

    def recover(self) -> LogMemory:
        sql, self._long_flows = self.sql, LongFlows()
        try:
            # Use two queries, because with a join PostgreSQL may scan all transactions to find the
            # few unsettled ones.
            unsettled = sorted({txn for (txn,) in sql.rows(UNSETTLED)})
            return LogMemory(
                self._held(sql.rows(f"{_HELD} {self._OPEN_HINT} WHERE t.ended_sequence = 0")),
                self._held(
                    sql.rows_in(f"{_HELD} WHERE t.ended_sequence > 0 AND t.txn IN", unsettled)
                ),
                {row[0]: Owner(*row[1:]) for row in sql.rows("SELECT * FROM partitions")},
                {row[0]: ShardProgress(*row[1:]) for row in sql.rows("SELECT * FROM shards")},
                {row[0]: row[1:] for row in sql.rows("SELECT * FROM stores")},
                load_pauses(sql, self.meta("pauses_version", 0)),
                sql.value("SELECT COALESCE(MAX(number), 0) FROM acts"),
            )
        except (TypeError, ValueError, msgspec.MsgspecError) as error:
            raise self.damaged(f"it is damaged: {type(error).__name__}: {error}") from error

    def drop_cached_records(self) -> None:
        self._long_flows = LongFlows()

    def bound_to(self, keys: Sequence[str]) -> dict[str, str]:
        return bound_to(self.sql, keys)

    def stored(self, transactions: Sequence[str]) -> list[StoredTransaction]:
        return load_stored(self.sql, transactions, self._long_flows.load)

    def begun_records(self, transactions: Sequence[str]) -> list[Begun]:
        return load_begun(self.sql, transactions)

    def sizes(self, transactions: Sequence[str]) -> Counter[str]:
        known = self._long_flows.sizes(self.sql, transactions)
        return stored_sizes(self.sql, transactions, known)

    def cancelled(self, partitions: Collection[int], limit: int) -> list[Columns]:
        return self.sql.rows(
            f"SELECT txn, stage FROM sleepers WHERE wake_ms = {WAKE_CANCELLED} "
            f"AND {_in_partitions(partitions)} ORDER BY wake_ms, txn LIMIT ?",
            (limit,),
        )

    def due_sagas(self, now_ms: int) -> list[str]:
        return [saga for (saga,) in self.sql.rows(_DUE_SAGAS, (now_ms,))]

    def due(
        self,
        partitions: Collection[int],
        saga: str,
        now_ms: int,
        limit: int,
        after: tuple[int, str] = BEFORE_SLEEPERS,
    ) -> list[Columns]:
        return self.sql.rows(
            "SELECT wake_ms, txn, stage FROM sleepers WHERE saga = ? AND (wake_ms, txn) > (?, ?) "
            f"AND wake_ms <= ? AND {_in_partitions(partitions)} ORDER BY wake_ms, txn LIMIT ?",
            (saga, *after, now_ms, limit),
        )

    def first_wake_ms(self) -> float:
        found = self.sql.value("SELECT min(wake_ms) FROM sleepers")
        return inf if found is None else found

    def oldest_sleeper(self, saga: str, version: int) -> str | None:
        found: str | None = self.sql.value(
            "SELECT min(txn) FROM sleepers WHERE saga = ? AND version = ?", (saga, version)
        )
        return found

    def count_sleepers(self) -> dict[tuple[str, int], int]:
        return count_queues(self.sql)

    def vote_rows(self) -> list[Columns]:
        return load_vote_rows(self.sql)

    def acts_of(self, transactions: Sequence[str]) -> list[Act]:
        rows = self.sql.rows_in("SELECT number, data FROM acts WHERE txn IN", transactions)
        return [stored_act(*row).act for row in rows]

    def _check_tail(self) -> None:
        """Check that the newest records are complete and undamaged; the audit checks older ones."""
        for name in _NUMBERS:
            if type(self.meta(name)) is not int:
                raise self.damaged(f"it is damaged: its meta value {name!r} is {self.meta(name)!r}")
        base, last = self.meta("base_sequence"), self.meta("last_record")
        expected = last
        while last - expected < min(TAIL_RECORDS, last - base + 1):
            # Read in pages, since a record can be a megabyte. The first page has no upper bound, so
            # that it also finds unexpected later records.
            below = expected + 1 if expected < last else 1 << 62
            page = self.sql.rows(
                "SELECT sequence, crc, data FROM records WHERE sequence >= ? AND sequence < ? "
                "ORDER BY sequence DESC LIMIT ?",
                (base, below, min(250, TAIL_RECORDS)),
            )
            for sequence, crc, data in page or [(None, 0, b"")]:
                if sequence != expected:
                    raise self.damaged(f"record {expected} is missing")
                if not is_whole(expected, crc, data):
                    raise self.damaged(f"record {expected} is damaged")
                expected -= 1

    def _held(self, rows: list[Columns]) -> dict[str, OpenTransaction]:
        found = {}
        for txn, partition, *sequences, decided, parked, recoveries, taken in sorted(rows):
            found[txn] = one = OpenTransaction(partition, max(at or 0 for at in sequences))
            one.decided = None if decided is None else as_decided(decided)
            one.parked = load_parked(self.sql, txn) if parked else {}
            one.recoveries, one.taken_sequence = recoveries, taken
        for txn, records in records_of(self.sql, "resolutions", list(found)).items():
            found[txn].resolved = {record.step: record for record in records}
        query, parents = "SELECT txn, sequence, kind FROM flow_records WHERE txn IN", set()
        for txn, sequence, kind in self.sql.rows_in(query, list(found)):
            flow = found[txn]
            flow.last_sequence = max(flow.last_sequence, sequence)
            flow.stages += kind in STAGE_KINDS
            flow.has_slept |= kind == FLOW_KINDS[Woken]
            if kind == FLOW_KINDS[Sent]:
                parents.add(txn)
        for txn, records in records_of(self.sql, "flow_records", sorted(parents)).items():
            found[txn].sent = {record.step for record in records if isinstance(record, Sent)}
        return found


def _in_partitions(partitions: Collection[int]) -> str:
    return f"partition IN ({', '.join(f'{partition:d}' for partition in (-1, *partitions))})"
