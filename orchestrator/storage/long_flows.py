"""Caches the records of long flows, so that the log need not reread them for every event.

A flow's records are append-only, so each read fetches only the records after the last cached
one. An erasure is the exception, and replaces the whole cache.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, NamedTuple

from raytx.orchestrator.storage.log_rows import add_sizes, decode_record
from raytx.orchestrator.storage.tables import Rows, SqlQuery
from raytx.orchestrator.wire.records import FlowRecords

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

    def extended(self, rows: Rows) -> "_Flow":
        added: list[Any] = [decode_record(data).record for *_, data in rows]
        size = self.size + sum(len(data) for *_, data in rows)
        _, last_sequence, _ = rows[-1]
        return _Flow(self.records.extended(added), last_sequence, size)


class LongFlows:
    """Caches the most recently read long flows; use it only from the log's writer."""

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
