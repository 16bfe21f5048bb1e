"""Tells the flows that a timer has woken from those that an event has woken."""

from __future__ import annotations

from raytx.orchestrator.core.transaction import Transaction


def is_woken_by_timer(txn: Transaction) -> bool:
    """Whether a flow's latest wait has run out. A customer may be waiting for any other flow."""
    if not txn.woken_ms or txn.flow is None:
        return False
    wait = next((stage.wait for stage in reversed(txn.flow.records.stages) if stage.wait), None)
    return wait is not None and wait.until_ms <= txn.woken_ms
