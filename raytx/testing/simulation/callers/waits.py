"""Sends events to waiting flows (early, late, twice or never), and cancels some flows.

This module also attends to the flows that a simulated refusal or timeout has parked after a
`perform_` step. Such a parking is right. Any other one is left alone, so that the run fails and
shows its cause.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import partial

from raytx.actors.runtime.under_test.fault_injection import REFUSED_BY_TEST, SIMULATED_DECLINE
from raytx.definitions.definition import Definition
from raytx.definitions.flow import Flow
from raytx.errors import ErrorCode
from raytx.orchestrator.core.flows.sleepers import TIMER_MS_MAX
from raytx.orchestrator.core.policy.pivots import MAY_ABORT, stored_protection
from raytx.testing.contract.events import sample_bodies, sample_item
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.workload import Signal
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import ActKind, FlowWait
from raytx.wire.records import Begun, Decided, Parked, Record, Staged, StoredTransaction, Woken

_REACTIONS = ("once", "once", "twice", "another body", "at the timeout", "late", "cancel")
WAITS_MAX = 32

# A flow that loops over its waits gets late events only up to this many stages.
LATE_STAGES_MAX = 16


def cancel_endless_flows(cluster: SimulatedCluster) -> None:
    """Cancel each flow that keeps waiting, perhaps for an event that this run never sends."""
    waits: dict[str, set[int]] = defaultdict(set)

    def stored(records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, _ in records:
            if isinstance(record, Staged) and record.wait:
                waits[record.transaction].add(record.number)
                if len(waits[record.transaction]) > WAITS_MAX:
                    cluster.plan(0, partial(cancel, record.transaction))

    def cancel(transaction: str) -> None:
        log = cluster.served_log()
        if log and (flow := log.held().get(transaction)):
            if stored_protection(flow) is None:
                cluster.client.cancel(flow.begun.key)
            else:
                resolve_whole(cluster, transaction)

    cluster.on_stored.append(stored)


class EventSender:
    """Reacts to each flow and each wait that the log stores."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._flows: dict[str, tuple[Begun, Definition]] = {}
        self._seen: set[tuple[str, int]] = set()
        # The waits whose event is sent only after they have ended, by transaction and stage.
        self._late: dict[tuple[str, int], FlowWait] = {}
        cluster.on_stored.append(self._stored)

    def _stored(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, result in records:
            if result.status is not AppendStatus.STORED:
                continue
            txn = record.transaction
            if isinstance(record, Begun) and record.may_sleep and txn not in self._flows:
                self._begun(record)
            elif txn not in self._flows:
                continue
            elif (
                isinstance(record, Staged)
                and record.wait
                and (txn, record.number) not in self._seen
            ):
                self._seen.add((txn, record.number))
                self._sleeps(txn, record.number, record.wait)
            elif isinstance(record, Woken) and (wait := self._late.pop((txn, record.stage), None)):
                after_ms = self._cluster.rng.pick("too late", (0, 5, 500))
                self._send(after_ms, txn, *self._event_for(wait))

    def _begun(self, begun: Begun) -> None:
        cluster = self._cluster
        flow = cluster.flows[begun.flow, begun.version]
        self._flows[begun.transaction] = begun, flow
        if begun.start_ms and (delay := begun.delay().wait):
            self._sleeps(begun.transaction, 0, delay)
        if not isinstance(flow, Flow):
            return
        for event in flow.events:
            if cluster.rng.hits("early event", cluster.options.signal / 4):
                self._send(cluster.rng.pick("early", (0, 5, 30)), begun.transaction, event.name, "")

    def _sleeps(self, txn: str, stage: int, wait: FlowWait) -> None:
        cluster = self._cluster
        rng = self._cluster.rng
        if not rng.hits("event", cluster.options.signal):
            return
        reaction = rng.pick("reaction", _REACTIONS)
        soon_ms = rng.pick("event after", (0, 3, 200, 2_500))
        left_ms = wait.until_ms - cluster.wall_ms
        name = self._event_for(wait)
        if reaction == "cancel":
            key = self._flows[txn][0].key
            near_ms = max(left_ms, 0) if left_ms <= TIMER_MS_MAX else soon_ms
            cluster.plan(
                rng.pick("cancel after", (soon_ms, near_ms)), lambda: cluster.client.cancel(key)
            )
        elif reaction == "late":
            self._late[txn, stage] = wait
        elif reaction == "at the timeout" and left_ms <= TIMER_MS_MAX:
            self._send(max(left_ms + rng.between("race", -10, 60), 0), txn, *name)
        else:
            self._send(soon_ms, txn, *name)
            # A burst lets the flow take events without sleeping for each.
            for _ in range(rng.between("burst", 0, 3) if wait.any_of else 0):
                self._send(soon_ms + rng.between("in burst", 0, 6), txn, *self._event_for(wait))
            if reaction != "once":
                again_ms = soon_ms + rng.pick("event again", (0, 3, 2_000))
                self._send(again_ms, txn, *name, other=reaction != "twice")

    def _event_for(self, wait: FlowWait) -> tuple[str, str]:
        """Choose the name and item of an event that ends a wait."""
        if not wait.any_of:
            return wait.event, wait.item
        rng = self._cluster.rng
        return rng.pick("received", wait.any_of), str(rng.between("item", 1, 9))

    def _send(self, after_ms: int, txn: str, event: str, item: str, *, other: bool = False) -> None:
        cluster = self._cluster
        (_, flow) = self._flows[txn]
        if event and isinstance(flow, Flow) and (bodies := sample_bodies(flow.by_event[event])):
            signal = Signal(txn, event, item, bodies[-1 if other else 0])
            cluster.plan(after_ms, partial(self._signal, signal))

    def _signal(self, signal: Signal) -> None:
        self._cluster.client.signal(signal)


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
    flow = cluster.flows.get((stored.begun.flow, stored.begun.version))
    is_overdue = any(parked.code == ErrorCode.WAIT_TIMEOUT for parked in stored.parked)
    if not (is_overdue and wait and wait.event and isinstance(flow, Flow)):
        return None
    bodies = sample_bodies(flow.by_event[wait.event])
    if not bodies or len(stages) > LATE_STAGES_MAX:
        return None
    # No other sender uses the number of this item.
    item = sample_item(wait, 1_000 + len(stages))
    return Signal(stored.begun.transaction, wait.event, item, bodies[0])
