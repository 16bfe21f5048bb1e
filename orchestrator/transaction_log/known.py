"""What the log has looked up before it applies a batch of appends."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raytx.orchestrator.wire.records import Act, FlowRecords, StoredTransaction, Woken


class Known(NamedTuple):
    """The stored data of the keys and transactions that a batch names.

    `bound` maps keys to ids. `stored` has three groups of transactions: those bound to the keys,
    those that the batch names but that are not open, and the flows for which the batch has a wait,
    a wake or an event. `acts` has the earlier operator actions on each transaction that gets a new
    action or a late event, or is redriven.
    """

    bound: dict[str, str]
    stored: dict[str, StoredTransaction]
    acts: list[Act]


def flow_records(known: Mapping[str, StoredTransaction]) -> dict[str, FlowRecords]:
    """Return the records of the flows, and of the delayed sagas that have woken."""
    flows = {txn: stored.flow for txn, stored in known.items() if stored.flow is not None}
    for txn, stored in known.items():
        if stored.woken_ms:
            stages = [stored.begun.delay(), *stored.replacements]
            flows[txn] = FlowRecords(stages, [Woken(txn, stage=0, at_ms=stored.woken_ms)])
    return flows
