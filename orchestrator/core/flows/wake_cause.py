"""Tells what has woken a flow: an event, a timer, or the time of its start."""

from __future__ import annotations

from raytx.orchestrator.core.state.transaction import Transaction


def has_waited(txn: Transaction) -> bool:
    """Whether a flow has woken from a wait of its own, and not just from the delay of its start."""
    delays = 1 if txn.begun.start_ms else 0
    return txn.flow is not None and len(txn.flow.records.wakes) > delays


def is_woken_by_timer(txn: Transaction) -> bool:
    """Whether a flow's latest wait has run out. A customer may be waiting for any other flow."""
    if not txn.woken_ms or txn.flow is None:
        return False
    wait = next((stage.wait for stage in reversed(txn.flow.records.stages) if stage.wait), None)
    return wait is not None and wait.until_ms <= txn.woken_ms
