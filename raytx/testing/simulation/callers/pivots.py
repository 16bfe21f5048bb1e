"""Attends to the flows that a simulated refusal or timeout has parked after a `perform_` step.

Such a parking is right. Any other one is left alone, so that the run fails and shows its cause.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from raytx.actors.runtime.under_test.fault_injection import REFUSED_BY_TEST, SIMULATED_DECLINE
from raytx.orchestrator.core.policy.pivots import MAY_ABORT, stored_protection
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.log_messages import AppendResult
from raytx.orchestrator.wire.messages import ActKind
from raytx.orchestrator.wire.records import Decided, Parked, Record, Staged, StoredTransaction
from raytx.testing.contract.events import sample_bodies, sample_item
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.workload import Signal

# A flow that loops over its waits gets late events only up to this many stages.
LATE_STAGES_MAX = 16


def attend_protected(cluster: SimulatedCluster, stored: StoredTransaction) -> None:
    """Send the event that a flow has missed, or else resolve the flow as an operator would."""
    transaction = stored.begun.transaction
    if transaction in cluster.horizon.parked or not any(map(_is_made_up, stored.parked)):
        return
    if stored_protection(stored) is None:
        return
    signal = _late_event(cluster, stored)
    if signal is None:
        resolve_whole(cluster, transaction)
    elif signal not in cluster.late_events:
        cluster.late_events.add(signal)
        cluster.plan(0, lambda: cluster.client.signal(signal))
    elif not cluster.client.waiting:
        # The sender's process has died.
        cluster.late_events.remove(signal)


def resolve_whole(cluster: SimulatedCluster, transaction: str) -> None:
    act = partial(cluster.client.act, ActKind.RESOLVE, transaction, "", "simulator", "parked")
    cluster.run_as(cluster.client, act)


def leave_protected_parked(cluster: SimulatedCluster) -> None:
    """Let a scenario end with such flows, whatever has failed, so that it can inspect them."""
    parked = cluster.horizon.parked

    def stored(records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, _ in records:
            if isinstance(record, Parked) and _awaits_operator(record):
                parked[record.transaction] = record
            elif isinstance(record, Staged | Decided):
                parked.pop(record.transaction, None)

    cluster.on_stored.append(stored)


def _awaits_operator(parked: Parked) -> bool:
    is_final = parked.code in (ErrorCode.FLOW_FAILED, ErrorCode.WAIT_TIMEOUT)
    return is_final and MAY_ABORT in parked.message


def _is_made_up(parked: Parked) -> bool:
    is_refusal = REFUSED_BY_TEST in parked.message or SIMULATED_DECLINE in parked.message
    return _awaits_operator(parked) and (is_refusal or parked.code == ErrorCode.WAIT_TIMEOUT)


def _late_event(cluster: SimulatedCluster, stored: StoredTransaction) -> Signal | None:
    stages = stored.flow.stages if stored.flow else []
    wait = stages[-1].wait
    flow = cluster.flows.get((stored.begun.saga, stored.begun.version))
    is_overdue = any(parked.code == ErrorCode.WAIT_TIMEOUT for parked in stored.parked)
    if not (is_overdue and wait and wait.event and isinstance(flow, Flow)):
        return None
    bodies = sample_bodies(flow.by_event[wait.event])
    if not bodies or len(stages) > LATE_STAGES_MAX:
        return None
    # No other sender uses the number of this item.
    item = sample_item(wait, 1_000 + len(stages))
    return Signal(stored.begun.transaction, wait.event, item, bodies[0])
