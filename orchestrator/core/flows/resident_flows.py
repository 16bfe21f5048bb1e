"""Keeps the functions of a few long flows open while they sleep.

A wake normally loads all of a flow's records and replays its function, so a loop of waits would get
slower with every round. This module is only a cache. The log has all the data, and a flow that is
not cached is replayed.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from raytx.orchestrator.core.flows.run import FlowRun
from raytx.wire import trace_context
from raytx.wire.ids import partition_of
from raytx.wire.records import Begun, FlowRecords

# Flows with fewer stages are not cached, because they are cheap to replay.
STAGES_MIN = 8
FLOWS_MAX = 256
# Limits the total size of the results and events of all resident flows.
BYTES_MAX = 64 * 1024 * 1024


class Resident(NamedTuple):
    """A flow function suspended in a wait, with the flow's records up to that wait."""

    key: str
    run: FlowRun
    records: FlowRecords
    size: int
    # A traced flow needs all its records at each wake, because its spans are built from them.
    is_traced: bool


class ResidentFlows:
    """Caches the flows that most recently went to sleep, up to a count and size limit."""

    def __init__(self) -> None:
        self._flows: dict[str, Resident] = {}
        self._ids_by_key: dict[str, str] = {}
        self._size = 0

    def keep(self, begun: Begun, run: FlowRun, records: FlowRecords) -> None:
        transaction = begun.transaction
        size = run.size + sum([len(event.body) for event in records.events])
        self.drop(transaction)
        trace = trace_context.parse(begun.traceparent) if begun.traceparent else None
        is_traced = bool(trace and trace.sampled)
        self._flows[transaction] = Resident(begun.key, run, records, size, is_traced)
        self._ids_by_key[begun.key] = transaction
        self._size += size
        while len(self._flows) > FLOWS_MAX or self._size > BYTES_MAX:
            self.drop(next(iter(self._flows)))

    def get(self, transaction: str) -> Resident | None:
        return self._flows.get(transaction)

    def id_of(self, key: str) -> str:
        """Return the id of the resident flow with this key, or "" if there is none."""
        return self._ids_by_key.get(key, "")

    def take(self, transaction: str) -> Resident | None:
        """Remove a flow from the cache. The caller must resume or close the flow's function."""
        found = self._flows.pop(transaction, None)
        if found is not None:
            self._size -= found.size
            self._ids_by_key.pop(found.key, None)
        return found

    def drop(self, transaction: str) -> None:
        if (found := self.take(transaction)) is not None:
            found.run.close()

    def drop_partitions(self, partitions: Collection[int]) -> None:
        for transaction in [txn for txn in self._flows if partition_of(txn) in partitions]:
            self.drop(transaction)
