"""Verify a whole transaction log: every record is there and undamaged, and the index agrees.

One pass reads the records in order. Each record must be named by its transaction's index row, which
exposes a second decision or a second Begun. Afterwards, equal numbers of records and index entries
prove that every index row has its record. Compaction leaves gaps below the base
(`meta.base_sequence`). Every record that remains below the base must belong to a known transaction.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import islice
from typing import Any, NamedTuple

import msgspec

from raytx.orchestrator.core.policy.redrive_rules import successor
from raytx.orchestrator.transaction_log.sleeper_counts import queue_counts
from raytx.storage.log_rows import (
    ABANDONING,
    FLOW_KINDS,
    STAGE_KINDS,
    count_queues,
    decode_record,
    digest_of_key,
    flow_kind,
    is_whole,
    load_labels,
    stored_act,
)
from raytx.storage.tables import ASLEEP, StoreSnapshot
from raytx.wire.ids import oldest_id
from raytx.wire.records import (
    DEFERRED_STAGE,
    WAKE_CANCELLED,
    WAKE_SIGNALLED,
    Act,
    Begun,
    Decided,
    Decision,
    Ended,
    FlowRecord,
    Parked,
    ParkedKind,
    Record,
    Resolved,
    Sent,
    Signalled,
    Staged,
    TransactionState,
    Woken,
)

PROBLEMS_MAX = 100
_CHUNK = 1_000
_FINAL = {Decision.COMMIT: TransactionState.COMMITTED, Decision.ABORT: TransactionState.ABORTED}
_DECIDED = {Decision.COMMIT: TransactionState.COMMITTING, Decision.ABORT: TransactionState.ABORTING}


class _Row(NamedTuple):
    """The index row of a transaction."""

    txn: str
    key: str
    begun_sequence: int
    state: int
    decided_sequence: int
    code: str
    ended_sequence: int


def problems(sql: StoreSnapshot) -> list[str]:
    """Return the first `PROBLEMS_MAX` problems; the result is empty if the log is intact."""
    return _Verification(sql).run()


class _Verification:
    def __init__(self, sql: StoreSnapshot) -> None:
        self._sql = sql
        self._meta = sql.meta
        self._base: int = self._meta["base_sequence"]
        self._oldest = oldest_id(self._meta["watermark_ms"])
        self._found: list[str] = []
        # Maps the sequence of each Resolved record to the transaction and step that it resolves.
        self._resolved: dict[int, tuple[str, str]] = {}
        self._counts: Counter[type] = Counter()
        self._sleepers = 0
        self._labels = 0
        self._deferred: set[str] = set()
        # For the flows of the current chunk: the kinds of their indexed records by sequence, and
        # each sleeper's (stage, sequence, wake_ms).
        self._kinds: dict[str, dict[int, int]] = {}
        self._waits: dict[str, tuple[Any, ...]] = {}

    def run(self) -> list[str]:
        expected = self._base
        records = self._sql.stream("SELECT sequence, crc, data FROM records ORDER BY sequence")
        while (rows := list(islice(records, _CHUNK))) and len(self._found) < PROBLEMS_MAX:
            expected = self._contiguous(rows, expected)
            decoded = [(row[0], self._decode(*row)) for row in rows]
            self._check_chunk([(at, record) for at, record in decoded if record is not None])
        if not rows:
            if expected != self._meta["last_record"] + 1:
                self._found.append(
                    f"records {expected} to {self._meta['last_record']} are missing at the end"
                )
            self._check_counts()
            self._found += _act_problems(self._sql)
        return self._found[:PROBLEMS_MAX]

    def _contiguous(self, rows: list[tuple[Any, ...]], expected: int) -> int:
        for sequence, _, _ in rows:
            if sequence < self._base:
                continue
            if sequence != expected:
                self._found.append(f"records {expected} to {sequence - 1} are missing")
            expected = sequence + 1
        return expected

    def _decode(self, sequence: int, crc: int, data: bytes) -> Record | None:
        if not is_whole(sequence, crc, data):
            self._found.append(f"record {sequence} is damaged: its checksum does not match")
            return None
        try:
            return decode_record(data).record
        except (ValueError, msgspec.MsgspecError) as error:
            self._found.append(f"record {sequence} cannot be read: {error}")
            return None

    def _check_chunk(self, records: list[tuple[int, Record]]) -> None:
        ids = list(dict.fromkeys(record.transaction for _, record in records))
        query = f"SELECT {', '.join(_Row._fields)} FROM transactions WHERE txn IN"  # noqa: S608 - constants
        rows = {row[0]: _Row(*row) for row in self._sql.rows_in(query, ids)}
        digests = [digest_of_key(record.key) for _, record in records if isinstance(record, Begun)]
        query = "SELECT digest, begun_sequence FROM keys WHERE digest IN"
        keys: dict[bytes, int] = dict(self._sql.rows_in(query, digests))
        self._read_flows(
            list({record.transaction for _, record in records if type(record) in FLOW_KINDS})
        )
        self._check_labels([record for _, record in records if isinstance(record, Begun)], rows)
        for sequence, record in records:
            row = rows.get(record.transaction)
            if row is not None:
                self._check_record(sequence, record, row, keys)
            elif sequence < self._base or record.transaction >= self._oldest:
                name = f"record {sequence} ({type(record).__name__})"
                self._found.append(f"{name} belongs to {record.transaction}, which was never begun")

    def _check_labels(self, records: list[Begun], rows: dict[str, _Row]) -> None:
        indexed = load_labels(self._sql, [begun.transaction for begun in records])
        for record in records:
            if record.transaction in rows:
                self._labels += len(record.labels)
                if indexed.get(record.transaction, {}) != dict(record.labels):
                    self._found.append(f"the index has the wrong labels for {record.transaction}")

    def _read_flows(self, ids: list[str]) -> None:
        self._kinds = defaultdict(dict)
        query = "SELECT txn, sequence, kind FROM flow_records WHERE txn IN"
        for txn, sequence, kind in self._sql.rows_in(query, ids):
            self._kinds[txn][sequence] = kind
        query = "SELECT txn, stage, sequence, wake_ms FROM sleepers WHERE txn IN"
        self._waits = {row[0]: row[1:] for row in self._sql.rows_in(query, ids)}

    def _check_record(
        self, sequence: int, record: Record, row: _Row, keys: dict[bytes, int]
    ) -> None:
        problem = ""
        if isinstance(record, Begun):
            problem = _check_begun(sequence, record, row, keys, self._sql)
        elif isinstance(record, Decided):
            problem = _check_decided(sequence, record, row)
        elif isinstance(record, Ended):
            problem = _check_ended(sequence, row)
        elif isinstance(record, Resolved):
            self._resolved[sequence] = (record.transaction, record.step)
            if record.is_abandoned:
                problem = self._check_abandoned(sequence, row)
            else:
                problem = _check_resolved(sequence, record, row)
        elif isinstance(record, FlowRecord):
            problem = self._check_flow_record(sequence, record, row)
        elif isinstance(record, (Parked, Act)) and not row.begun_sequence < sequence:
            problem = "it comes before its Begun record"
        elif isinstance(record, Parked) and record.kind is ParkedKind.DEFERRED:
            problem = self._check_deferral(sequence, row)
        if problem:
            self._found.append(
                f"record {sequence} ({type(record).__name__}) of {record.transaction}: {problem}"
            )
        self._counts[type(record)] += 1

    def _check_flow_record(self, sequence: int, record: FlowRecord, row: _Row) -> str:
        kinds = self._kinds[row.txn]
        if kinds.get(sequence) != flow_kind(record):
            return "it is missing from the index of flow records"
        is_decided = 0 < row.decided_sequence < sequence
        if not isinstance(record, Woken) and is_decided is not isinstance(record, Sent):
            return f"it comes {'after' if is_decided else 'before'} the decision"
        if not isinstance(record, Staged):
            return ""
        before = sum(at < sequence and kind in STAGE_KINDS for at, kind in kinds.items())
        if record.number != before:
            return f"it has number {record.number}, but follows {before} stages"
        is_woken = any(at > sequence and kind == FLOW_KINDS[Woken] for at, kind in kinds.items())
        if record.wait is None or is_woken or row.ended_sequence > 0:
            return ""
        return self._check_sleeper(sequence, record, record.wait.until_ms, row)

    def _check_abandoned(self, sequence: int, row: _Row) -> str:
        kinds = self._kinds[row.txn]
        follows = any(at < sequence and kind == ABANDONING for at, kind in kinds.items())
        return "" if follows else "it comes before any stage that abandons a step"

    def _check_deferral(self, sequence: int, row: _Row) -> str:
        if not 0 < row.decided_sequence < sequence:
            return "it comes before a decision"
        # Only the index shows whether the transaction has woken since.
        if row.ended_sequence != ASLEEP or row.txn in self._deferred:
            return ""
        self._deferred.add(row.txn)
        self._sleepers += 1
        stage = self._sql.value("SELECT stage FROM sleepers WHERE txn = ?", (row.txn,))
        return "" if stage == DEFERRED_STAGE else "it is missing from the index of sleepers"

    def _check_sleeper(self, sequence: int, record: Staged, until_ms: int, row: _Row) -> str:
        self._sleepers += 1
        wakes_ms = [WAKE_CANCELLED] if row.decided_sequence else [WAKE_SIGNALLED, until_ms]
        found = self._waits.get(row.txn)
        has_abandoned = ABANDONING in self._kinds[row.txn].values()
        if has_abandoned and found and not row.decided_sequence:
            # The sleeper is due earlier while its rollbacks are being checked.
            wakes_ms.append(min(max(found[2], WAKE_SIGNALLED), until_ms))
        expected = [(record.number, sequence, wake_ms) for wake_ms in wakes_ms]
        if row.ended_sequence != ASLEEP or found not in expected:
            return "its wait is missing from the index of sleepers"
        return ""

    def _check_counts(self) -> None:
        """Compare the number of records with the number of index rows.

        Each record has one index row, so a surplus row means that a record was lost.
        """
        for kinds, query in (
            ((Begun,), "SELECT COUNT(*) FROM transactions"),
            ((Decided,), "SELECT COUNT(*) FROM transactions WHERE decided_sequence > 0"),
            ((Ended,), "SELECT COUNT(*) FROM transactions WHERE ended_sequence > 0"),
            ((Parked, Resolved, Act), "SELECT COUNT(*) FROM parkings"),
            ((Staged, Woken, Signalled, Sent), "SELECT COUNT(*) FROM flow_records"),
        ):
            rows = self._sql.value(query)
            held = sum(self._counts[kind] for kind in kinds)
            if rows != held:
                self._found.append(
                    f"the index has {rows} {kinds[0].__name__} records, but the log holds {held}"
                )
        for table in ("sleepers", "transactions WHERE ended_sequence < 0"):
            rows = self._sql.value(f"SELECT COUNT(*) FROM {table}")  # noqa: S608 - constants
            if rows != self._sleepers:
                self._found.append(
                    f"the index has {rows} sleepers, but the log holds {self._sleepers}"
                )
        if (rows := self._sql.value("SELECT COUNT(*) FROM raytx_labels")) != self._labels:
            self._found.append(f"the index has {rows} labels, but the log holds {self._labels}")
        if queue_counts(self._sql) != count_queues(self._sql):
            self._found.append("the stored counts of sleepers do not match their index")
        for txn, step, sequence in self._sql.rows("SELECT txn, step, sequence FROM resolutions"):
            if self._resolved.get(sequence) != (txn, step):
                self._found.append(
                    f"the index wrongly says that record {sequence} resolves step {step!r} of {txn}"
                )


def _act_problems(sql: StoreSnapshot) -> list[str]:
    """Return a message for each gap in the numbers, wrong checksum or wrong index entry."""
    found = []
    expected = None
    for number, txn, crc, data in sql.stream(
        "SELECT number, txn, crc, data FROM acts ORDER BY number"
    ):
        if expected is not None and number != expected:
            found.append(f"operator actions {expected} to {number - 1} are missing")
        expected = number + 1
        if not is_whole(number, crc, data):
            found.append(f"operator action {number} is damaged: its checksum does not match")
        elif stored_act(number, data).act.transaction != txn:
            found.append(f"operator action {number} is indexed under the wrong transaction")
    return found


def _check_begun(
    sequence: int, record: Begun, row: _Row, keys: dict[bytes, int], sql: StoreSnapshot
) -> str:
    if row.begun_sequence != sequence:
        return f"its transaction was begun by record {row.begun_sequence}"
    is_bound = keys.get(digest_of_key(record.key)) == sequence
    if row.key != record.key or not (is_bound or _was_redriven(sql, row)):
        return "its key is bound to a different transaction"
    if not row.decided_sequence and row.state != TransactionState.PREPARING:
        return f"the index says {TransactionState(row.state).name}, but nothing was decided"
    return ""


def _was_redriven(sql: StoreSnapshot, row: _Row) -> bool:
    if row.state != TransactionState.ABORTED:
        return False
    rows = sql.rows("SELECT number, crc, data FROM acts WHERE txn = ?", (row.txn,))
    acts = (
        stored_act(number, data).act for number, crc, data in rows if is_whole(number, crc, data)
    )
    return bool(successor(acts))


def _check_decided(sequence: int, record: Decided, row: _Row) -> str:
    if row.decided_sequence != sequence:
        return f"it is a second decision; the index names record {row.decided_sequence}"
    if not row.begun_sequence < sequence:
        return "it comes before its Begun record"
    expected = (_FINAL if row.ended_sequence > 0 else _DECIDED)[record.decision]
    if row.state != expected or (record.decision is Decision.ABORT and row.code != record.code):
        indexed = TransactionState(row.state)
        return f"the index says {indexed.name} {row.code}, not {expected.name} {record.code}"
    return ""


def _check_ended(sequence: int, row: _Row) -> str:
    if row.ended_sequence != sequence:
        return f"it is a second end; the index names record {row.ended_sequence}"
    return "" if 0 < row.decided_sequence < sequence else "it comes before a decision"


def _check_resolved(sequence: int, record: Resolved, row: _Row) -> str:
    if not 0 < row.decided_sequence < sequence:
        return "it comes before a decision"
    if row.state not in (_DECIDED[record.decision], _FINAL[record.decision]):
        return (
            f"it asserts {record.decision.name}, but the index says "
            f"{TransactionState(row.state).name}"
        )
    return ""
