"""An owner's reads of its store, in the SQL that SQLite and PostgreSQL have in common."""


# ruff: noqa: S608 - queries are made of constants; `tables.py` explains the methods

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgspec

from raytx.storage.log_rows import (
    ABORTED,
    AFTER_HEX,
    COMMITTED,
    FLOW_KINDS,
    PAUSES,
    STAGE_KINDS,
    WHOLE_FLOW_ROWS,
    WHOLE_HEADS,
    add_sizes,
    as_decided,
    bound_to,
    code_term,
    complete_heads,
    count_queues,
    decode_record,
    flow_term,
    is_whole,
    load_begun,
    load_parked,
    pauses_in,
    records_of,
    service_term,
    size_queries,
    stored_act,
)
from raytx.storage.spent_keys import spent_keys
from raytx.storage.tables import (
    ALL_ROWS,
    BEFORE_SLEEPERS,
    CALL_COLUMNS,
    LOCK_COLUMNS,
    LOST_MARKS,
    OPEN_STATES,
    VOTE_COLUMNS,
    Columns,
    LogMemory,
    LogTables,
    OpenTransaction,
    Owner,
    Rows,
    ServiceTables,
    ShardProgress,
    Sql,
    SqlQuery,
    key_range,
)
from raytx.wire.log_messages import SpentKey
from raytx.wire.records import (
    Act,
    Begun,
    FlowRecords,
    Sent,
    StoredTransaction,
    TransactionState,
    Woken,
)

# This many of the newest records are checked when the log is opened.
TAIL_RECORDS = 10_000
# The check reads small records in long pages, and fetches the others' data in short ones.
_SMALL_BYTES = 20_000
_LONG_PAGE_ROWS = 5_000
_SHORT_PAGE_ROWS = 250
_NEWEST_FIRST = "FROM records WHERE sequence >= ? AND sequence < ? ORDER BY sequence DESC"
_SMALL_RECORDS = (
    f"SELECT sequence, crc, CASE WHEN length(data) < {_SMALL_BYTES} THEN data END "
    f"{_NEWEST_FIRST} LIMIT {_LONG_PAGE_ROWS}"
)
_ANY_RECORDS = f"SELECT sequence, data {_NEWEST_FIRST} LIMIT {_SHORT_PAGE_ROWS}"
# Deletes a limited number of operator actions before a given time. The newest action is kept, so
# that the numbering continues.
FORGET_ACTS: Final = (
    "DELETE FROM acts WHERE number IN (SELECT number FROM acts WHERE at_ms < ? "
    "AND number < (SELECT MAX(number) FROM acts) ORDER BY number LIMIT ?)"
)
_COMMIT_STATES = TransactionState.COMMITTING.value, TransactionState.COMMITTED.value
_ABORT_STATES = TransactionState.ABORTING.value, TransactionState.ABORTED.value
# A row of `facets` says that a bucket of ids (the column `stretch`) has a transaction with a search
# term (the column `facet`). This condition holds if the bucket no longer has any such transaction.
UNUSED_TERM: Final = f"""(SELECT 1 FROM transactions t
WHERE t.txn >= stretch AND t.txn < stretch || '{AFTER_HEX}' AND (
    facet = '{flow_term("")}' || t.saga
    OR (facet = '{COMMITTED}' AND t.state IN {_COMMIT_STATES})
    OR (t.state IN {_ABORT_STATES} AND facet IN
        ('{ABORTED}', '{code_term("")}' || t.code, '{service_term("")}' || t.service))
) LIMIT 1) IS NULL"""
COMMITS: Final = f"FROM transactions WHERE state = {TransactionState.COMMITTED.value}"
UNSETTLED: Final = "SELECT txn FROM resolutions WHERE awaited > 0"
_NUMBERS = ("base_sequence", "last_record", "watermark_ms")
_OPEN_TRANSACTIONS = (
    "SELECT t.txn, t.partition, t.begun_sequence, t.decided_sequence, "
    "(SELECT MAX(sequence) FROM parkings p WHERE p.txn = t.txn), "
    "(SELECT data FROM records d WHERE d.sequence = t.decided_sequence), "
    "t.parked, t.recoveries, t.taken_sequence FROM transactions t"
)

_NEXT_FLOW = "SELECT saga, wake_ms FROM sleepers WHERE saga > ? ORDER BY saga, wake_ms LIMIT 1"

# Smaller flows are not cached, because they are cheap to read and may be very numerous.
RECORDS_MIN = 16
BYTES_MIN = 256 * 1024
BYTES_MAX = 64 * 1024 * 1024
# The memory that a decoded record takes beyond its encoded size.
_RECORD_BYTES = 300
_LATER = (
    "SELECT i.txn, i.sequence, r.data FROM flow_records i JOIN records r USING (sequence) "
    "WHERE i.txn = ? AND i.sequence > ? AND r.sequence > ? ORDER BY i.sequence"
)


def scan_state(
    sql: Sql, prefix: str, after: str | None, limit: int, *, reverse: bool
) -> list[Columns]:
    start, end = key_range(prefix, after, reverse=reverse)
    below = ""
    bounds = [start]
    if end is not None:
        below = "AND key < ? "
        bounds.append(end)
    return sql.rows(
        f"SELECT key, value, crc FROM {sql.prefix}state WHERE key >= ? {below}"
        f"ORDER BY key {'DESC ' if reverse else ''}LIMIT ?",
        [*bounds, min(limit, ALL_ROWS)],
    )


def load_lock_rows(sql: Sql, transactions: Sequence[str] | None = None) -> list[Columns]:
    query = f"SELECT {LOCK_COLUMNS} FROM {sql.prefix}locks"
    if transactions is None:
        return sql.rows(f"{query} ORDER BY txn, step")
    txn_and_step = itemgetter(0, 1)
    return sorted(sql.rows_in(f"{query} WHERE txn IN", transactions), key=txn_and_step)


def load_vote_rows(sql: Sql) -> list[Columns]:
    return sql.rows(f"SELECT {VOTE_COLUMNS} FROM raytx_votes")


class SqlServiceTables(ServiceTables):
    sql: Sql

    def ledger_rows(self, transactions: Sequence[str]) -> list[Columns]:
        query = f"SELECT {self.sql.ledger_columns} FROM {self.sql.prefix}ledger WHERE txn IN"
        return self.sql.rows_in(query, transactions)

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
        txn, step = after
        # Ordering by the plain column could cause a scan of the whole ledger by its primary key.
        queries = (
            SqlQuery(
                f"SELECT txn, step FROM {self.sql.prefix}ledger WHERE state = {state} "
                "AND txn >= ? AND (txn > ? OR step > ?) ORDER BY txn, step || '' LIMIT ?",
                (txn, txn, step, limit),
            )
            for state in OPEN_STATES
        )
        return sorted(chain(*self.sql.together(*queries)))[:limit]

    def lock_rows(self, transactions: Sequence[str] | None = None) -> list[Columns]:
        return load_lock_rows(self.sql, transactions)

    def call_rows(self) -> list[Columns]:
        return self.sql.rows(f"SELECT {CALL_COLUMNS} FROM {self.sql.prefix}calls")

    def newest_transaction(self) -> str:
        return self.sql.value(f"SELECT max(txn) FROM {self.sql.prefix}ledger") or ""

    def epochs(self) -> dict[int, int]:
        return dict(self.sql.rows(f"SELECT partition, epoch FROM {self.sql.prefix}epochs"))


class _Flow(NamedTuple):
    records: FlowRecords
    last_sequence: int
    size: int

    @property
    def length(self) -> int:
        return len(self.records.stages) + len(self.records.wakes) + len(self.records.events)

    @property
    def memory(self) -> int:
        return self.size + self.length * _RECORD_BYTES

    def extended(self, rows: Rows) -> _Flow:
        added: list[Any] = [decode_record(data).record for *_, data in rows]
        size = self.size + sum(len(data) for *_, data in rows)
        _, last_sequence, _ = rows[-1]
        return _Flow(self.records.extended(added), last_sequence, size)


class LongFlows:
    """Caches the most recently read long flows; use it only from the log's writer.

    A flow's records are append-only, so each read fetches only the records after the last cached
    one. An erasure is the exception, and replaces the whole cache.
    """

    def __init__(self) -> None:
        self._flows: dict[str, _Flow] = {}
        self._memory = 0

    def split(self, transactions: Sequence[str]) -> tuple[list[str], list[SqlQuery]]:
        """Return the transactions that are not cached, and queries for the others' new records."""
        flows = self._flows
        ids = dict.fromkeys(transactions)
        cached = [(txn, flows[txn].last_sequence) for txn in ids if txn in flows]
        later = [SqlQuery(_LATER, (txn, last, last)) for txn, last in cached]
        return [txn for txn in ids if txn not in flows], later

    def load(self, transactions: Sequence[str], results: Sequence[Rows]) -> dict[str, FlowRecords]:
        """Return the records of flows, given the (txn, sequence, data) that the cache lacks."""
        found = {txn: self._flows[txn] for txn in transactions if txn in self._flows}
        for txn, rows in groupby(sorted(chain(*results)), itemgetter(0)):
            found[txn] = (found.get(txn) or _Flow(FlowRecords(), last_sequence=0, size=0)).extended(
                list(rows)
            )
        for txn, flow in found.items():
            if flow.length >= RECORDS_MIN or flow.size >= BYTES_MIN:
                self._keep(txn, flow)
        return {txn: flow.records for txn, flow in found.items()}

    def sizes(self, transactions: Sequence[str], results: Sequence[Rows]) -> Counter[str]:
        """Return the encoded size of what `load` would return."""
        cached = {txn: self._flows[txn].size for txn in transactions if txn in self._flows}
        return add_sizes(cached.items(), ((txn, len(data)) for txn, _, data in chain(*results)))

    def _keep(self, txn: str, flow: _Flow) -> None:
        before = self._flows.pop(txn, None)
        self._flows[txn] = flow
        self._memory += flow.memory - (before.memory if before else 0)
        while self._memory > BYTES_MAX:
            self._memory -= self._flows.pop(next(iter(self._flows))).memory


class SqlLogTables(LogTables):
    sql: Sql
    # A query hint that makes the engine use the index of open transactions.
    _OPEN_HINT = ""
    _long_flows: LongFlows

    def recover(self) -> LogMemory:
        sql = self.sql
        self._long_flows = LongFlows()
        try:
            unended, awaited, owners, shards, stores, pauses, acts = sql.together(
                SqlQuery(f"{_OPEN_TRANSACTIONS} {self._OPEN_HINT} WHERE t.ended_sequence = 0"),
                SqlQuery(UNSETTLED),
                SqlQuery("SELECT * FROM partitions"),
                SqlQuery("SELECT * FROM shards"),
                SqlQuery("SELECT * FROM stores"),
                SqlQuery(PAUSES),
                SqlQuery("SELECT COALESCE(MAX(number), 0) FROM acts"),
            )
            ((last_act,),) = acts
            # Use a second query, because with a join PostgreSQL may scan all transactions to find
            # the few unsettled ones.
            unsettled = sorted({txn for (txn,) in awaited})
            return LogMemory(
                open=self._open_transactions(unended),
                unsettled=self._open_transactions(
                    sql.rows_in(
                        f"{_OPEN_TRANSACTIONS} WHERE t.ended_sequence > 0 AND t.txn IN", unsettled
                    )
                ),
                owners={partition: Owner(*owner) for partition, *owner in owners},
                shards={shard: ShardProgress(*progress) for shard, *progress in shards},
                stores={name: (uuid, sequence) for name, uuid, sequence in stores},
                pauses=pauses_in(pauses, self.meta("pauses_version", 0)),
                last_act=last_act,
            )
        except (TypeError, ValueError, msgspec.MsgspecError) as error:
            raise self.damaged(f"it is damaged: {type(error).__name__}: {error}") from error

    def drop_cached_records(self) -> None:
        self._long_flows = LongFlows()

    def bound_to(self, keys: Sequence[str]) -> dict[str, str]:
        return bound_to(self.sql, keys)

    def spent(self, keys: Sequence[str]) -> dict[str, SpentKey]:
        return spent_keys(self.sql, keys)

    def stored(self, transactions: Sequence[str]) -> list[StoredTransaction]:
        uncached, cache_updates = self._long_flows.split(transactions)
        heads, *rows = self.sql.together(
            SqlQuery(WHOLE_HEADS, transactions, is_in=True),
            SqlQuery(WHOLE_FLOW_ROWS, uncached, is_in=True),
            *cache_updates,
        )
        return complete_heads(self.sql, heads, self._long_flows.load(transactions, rows))

    def begun_records(self, transactions: Sequence[str]) -> list[Begun]:
        return load_begun(self.sql, transactions)

    def sizes(self, transactions: Sequence[str]) -> Counter[str]:
        uncached, cache_updates = self._long_flows.split(transactions)
        heads, flows, *rows = self.sql.together(
            *size_queries(transactions, uncached), *cache_updates
        )
        return add_sizes(heads, flows) + self._long_flows.sizes(transactions, rows)

    def sleepers(self, transactions: Sequence[str]) -> list[Columns]:
        query = "SELECT saga, wake_ms, txn, stage FROM sleepers WHERE txn IN"
        return self.sql.rows_in(query, transactions)

    def due(
        self,
        partitions: Collection[int],
        flow: str,
        now_ms: int,
        limit: int,
        after: tuple[int, str] = BEFORE_SLEEPERS,
    ) -> list[Columns]:
        return self.sql.rows(_due_in(partitions), (flow, *after, now_ms, limit))

    def first_wakes(self) -> dict[str, int]:
        wakes: dict[str, int] = {}
        flow = ""
        while rows := self.sql.rows(_NEXT_FLOW, (flow,)):
            ((flow, wake_ms),) = rows
            wakes[flow] = wake_ms
        return wakes

    def oldest_sleeper(self, flow: str, version: int, start: str = "") -> str | None:
        found: str | None = self.sql.value(
            "SELECT min(txn) FROM sleepers WHERE saga = ? AND version = ? AND txn >= ?",
            (flow, version, start),
        )
        return found

    def count_sleepers(self) -> dict[tuple[str, int], int]:
        return count_queues(self.sql)

    def lost_marks(self) -> set[str]:
        return {mark for (mark,) in self.sql.rows(LOST_MARKS)}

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
        base = self.meta("base_sequence")
        last = self.meta("last_record")
        first = max(base, last - TAIL_RECORDS + 1)
        records = self._newest_records(first)
        for expected in range(last, first - 1, -1):
            sequence, crc, data = next(records, (None, None, None))
            if sequence != expected:
                raise self.damaged(f"record {expected} is missing")
            if not is_whole(expected, crc, data):
                raise self.damaged(f"record {expected} is damaged")

    def _newest_records(self, first: int) -> Iterator[Columns]:
        """Yield (sequence, crc, data) back to `first`. A record can be a megabyte."""
        below = ALL_ROWS
        while page := self.sql.rows(_SMALL_RECORDS, (first, below)):
            whole: dict[int, bytes] = {}
            for sequence, crc, data in page:
                if data is None and sequence not in whole:
                    whole = dict(self.sql.rows(_ANY_RECORDS, (first, sequence + 1)))
                yield sequence, crc, whole.get(sequence, data)
                below = sequence

    def _open_transactions(self, rows: list[Columns]) -> dict[str, OpenTransaction]:
        """Convert rows of `_OPEN_TRANSACTIONS`, and add their resolutions and flow records."""
        found = {}
        for txn, partition, *sequences, decided, parked, recoveries, taken in sorted(rows):
            # The sequences are those of the begin, the decision and the latest parking, if any.
            found[txn] = one = OpenTransaction(partition, max(at or 0 for at in sequences))
            one.decided = None if decided is None else as_decided(decided)
            one.parked = load_parked(self.sql, txn) if parked else {}
            one.recoveries = recoveries
            one.taken_sequence = taken
        for txn, records in records_of(self.sql, "resolutions", list(found)).items():
            found[txn].resolved = {record.step: record for record in records}
        query = "SELECT txn, sequence, kind FROM flow_records WHERE txn IN"
        parents = set()
        for txn, sequence, kind in self.sql.rows_in(query, list(found)):
            flow = found[txn]
            flow.last_sequence = max(flow.last_sequence, sequence)
            if kind in STAGE_KINDS:
                flow.stages += 1
            flow.has_slept |= kind == FLOW_KINDS[Woken]
            if kind == FLOW_KINDS[Sent]:
                parents.add(txn)
        for txn, records in records_of(self.sql, "flow_records", sorted(parents)).items():
            found[txn].sent = {record.step for record in records if isinstance(record, Sent)}
        return found


def _due_in(partitions: Collection[int]) -> str:
    return (
        "SELECT wake_ms, txn, stage FROM sleepers WHERE saga = ? AND (wake_ms, txn) > (?, ?) "
        f"AND wake_ms <= ? AND {_in_partitions(partitions)} ORDER BY wake_ms, txn LIMIT ?"
    )


def _in_partitions(partitions: Collection[int]) -> str:
    # No partition has the number -1. It keeps the list from being empty, which PostgreSQL rejects.
    numbers = ", ".join(f"{partition:d}" for partition in (-1, *partitions))
    return f"partition IN ({numbers})"
