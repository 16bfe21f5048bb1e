"""Caches the records of long flows, so that the log need not reread them for every event.

A flow's records are append-only, so each read fetches only the records after the last cached
one. An erasure is the exception, and replaces the whole cache.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from raytx.orchestrator.storage.log_rows import decode_record, indexed_rows
from raytx.orchestrator.storage.tables import Sql
from raytx.orchestrator.wire.records import FlowRecords

# Smaller flows are not cached, because they are cheap to read and may be very numerous.
RECORDS_MIN = 16
BYTES_MIN = 256 * 1024
BYTES_MAX = 64 * 1024 * 1024
# The memory that a decoded record takes beyond its encoded size.
_RECORD_BYTES = 300
_LATER = (
    "SELECT i.sequence, r.data FROM flow_records i JOIN records r USING (sequence) "
    "WHERE i.txn = ? AND i.sequence > ? AND r.sequence > ? ORDER BY i.sequence"
)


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

    def extended(self, rows: Sequence[tuple[int, int, Any]]) -> "_Flow":
        """Add rows of (sequence, size, record)."""
        if not rows:
            return self
        records = self.records.extended(record for *_, record in rows)
        return _Flow(records, rows[-1][0], self.size + sum(size for _, size, _ in rows))


class LongFlows:
    """Caches the most recently read long flows; use it only from the log's writer."""

    def __init__(self) -> None:
        self._flows: dict[str, _Flow] = {}
        self._memory = 0

    def load(self, sql: Sql, transactions: Sequence[str]) -> dict[str, FlowRecords]:
        """The stages, wakes and events of these flows."""
        found = {txn: self._updated(sql, txn) for txn in transactions if txn in self._flows}
        rows: dict[str, list[Any]] = {txn: [] for txn in transactions if txn not in found}
        for row in _decoded(indexed_rows(sql, "flow_records", list(rows))):
            rows[row[-1].transaction].append(row)
        found |= {txn: _Flow(FlowRecords(), 0, 0).extended(own) for txn, own in rows.items()}
        for txn, flow in found.items():
            if flow.length >= RECORDS_MIN or flow.size >= BYTES_MIN:
                self._keep(txn, flow)
        return {txn: flow.records for txn, flow in found.items()}

    def sizes(self, sql: Sql, transactions: Sequence[str]) -> dict[str, int]:
        """Return the encoded size of the records of each given flow that is cached."""
        return {txn: self._updated(sql, txn).size for txn in transactions if txn in self._flows}

    def _updated(self, sql: Sql, txn: str) -> _Flow:
        known = self._flows[txn]
        return known.extended(_decoded(sql.rows(_LATER, (txn, *[known.last_sequence] * 2))))

    def _keep(self, txn: str, flow: _Flow) -> None:
        before = self._flows.pop(txn, None)
        self._flows[txn] = flow
        self._memory += flow.memory - (before.memory if before else 0)
        while self._memory > BYTES_MAX:
            self._memory -= self._flows.pop(next(iter(self._flows))).memory


def _decoded(rows: Sequence[Any]) -> list[tuple[int, int, Any]]:
    return [(sequence, len(data), decode_record(data).record) for sequence, data in rows]
