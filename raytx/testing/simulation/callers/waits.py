"""Sends events to waiting flows (early, late, twice or never), and cancels some flows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from raytx.orchestrator.core.flows.sleepers import TIMER_MS_MAX
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.saga import Saga
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.orchestrator.values.notes import same_content
from raytx.orchestrator.wire.log_messages import AppendResult, AppendStatus
from raytx.orchestrator.wire.messages import FlowWait
from raytx.orchestrator.wire.records import Begun, Decided, Record, Signalled, Staged, Woken
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.workload import Signal, sample_bodies

_REACTIONS = ("once", "once", "twice", "another body", "at the timeout", "late", "cancel")
WAITS_MAX = 32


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
            cluster.client.cancel(flow.begun.key)

    cluster.on_stored.append(stored)


class EventSender:
    """Reacts to each flow and each wait that the log stores."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._flows: dict[str, tuple[Begun, Saga]] = {}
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
        flow = cluster.sagas[begun.saga, begun.version]
        self._flows[begun.transaction] = begun, flow
        if begun.start_ms and (delay := begun.delay().wait):
            self._sleeps(begun.transaction, 0, delay)
        for event in flow.events if isinstance(flow, Flow) else ():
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


def wrong_events(
    records: Sequence[StoredRecord], answers: Iterable[tuple[Signal, str]]
) -> Iterator[str]:
    """Check the guarantee `WOKEN` against the log and the replies to event senders.

    A reply is a refusal code, or "" if the event was accepted.
    """
    flows: dict[str, _Waits] = {}
    for stored in records:
        record = stored.record
        if isinstance(record, Begun) and record.may_sleep:
            flows[record.transaction] = _Waits()
        elif record.transaction in flows and (wrong := flows[record.transaction].add(record)):
            yield f"{record.transaction} {wrong}"
    for signal, code in answers:
        if signal.transaction in flows and (wrong := flows[signal.transaction].judge(signal, code)):
            yield f"event {signal.event} {signal.item!r} of {signal.transaction} {wrong}"


class _Waits:
    """The waits and events of one flow, in the log's order."""

    def __init__(self) -> None:
        self._stages = 0
        self._wait: FlowWait | None = None
        self._decided: Decided | None = None
        self._has_slept = False
        # The names for which a receive has timed out since the flow last began to wait.
        self._drained: tuple[str, ...] = ()
        self._bodies: dict[tuple[str, str], bytes] = {}
        # The events whose latest wait has timed out, and the events for which any wait has timed
        # out.
        self._closed: set[tuple[str, str]] = set()
        self._timed_out: set[tuple[str, str]] = set()
        # The time of each event that the flow has not taken, in the log's order.
        self._untaken: dict[tuple[str, str], int] = {}
        # The events that each stage has taken. A replaced stage gives them back.
        self._taken: list[dict[tuple[str, str], int]] = []

    def add(self, record: Record) -> str:
        if isinstance(record, Staged):
            return self._staged(record)
        if isinstance(record, Woken):
            return self._woken(record)
        if isinstance(record, Signalled):
            return self._signalled(record)
        if isinstance(record, Decided):
            self._decided = record
            if self._has_slept and record.code in (ErrorCode.REPLAY, ErrorCode.FLOW_FAILED):
                return f"had slept, and was aborted with {record.code} instead of being parked"
            return self._take(record.flow.taken if record.flow else ())
        return ""

    def judge(self, signal: Signal, code: str) -> str:
        name = (signal.event, signal.item)
        body = self._bodies.get(name)
        is_stored = body is not None and same_content(body, signal.body)
        if not code and not is_stored:
            return "was accepted, but the log does not have it"
        if code == ErrorCode.EVENT_CONFLICT and (body is None or is_stored):
            return "got a conflict, but the log has no other body"
        if code == ErrorCode.TOO_LATE and body is not None and name not in self._timed_out:
            return "was refused as too late, although the log has an event of that name"
        return ""

    def _signalled(self, record: Signalled) -> str:
        name = (record.event, record.item)
        wait = self._wait
        is_closed = name in self._closed and not (wait and record.event in wait.any_of)
        if name in self._bodies or is_closed or self._decided:
            return f"accepted {name} again, after its timeout, or after the decision"
        if record.event in self._drained:
            return f"accepted {name} after the flow had found its inbox empty"
        is_awaited = wait and not wait.any_of and (wait.event, wait.item) == name
        if wait and is_awaited and record.at_ms > wait.until_ms:
            return f"accepted {name} {record.at_ms - wait.until_ms} ms after its timeout"
        self._bodies[name] = record.body
        self._untaken[name] = record.at_ms
        return ""

    def _staged(self, record: Staged) -> str:
        if self._decided or self._wait or record.number != self._stages:
            return f"has stage {record.number} out of order, while asleep, or after the decision"
        self._stages += 1
        self._wait = record.wait
        if record.wait:
            self._has_slept = True
            self._drained = ()
            if not record.wait.any_of:
                self._closed.discard((record.wait.event, record.wait.item))
        self._taken.append({name: self._untaken.get(name, 0) for name in record.taken})
        if record.replaces is not None:
            for taken in self._taken[record.replaces.first_stage :]:
                self._untaken |= taken
                taken.clear()
            untaken = self._untaken
            self._untaken = {name: untaken[name] for name in self._bodies if name in untaken}
        return self._take(record.taken)

    def _take(self, taken: Iterable[tuple[str, str]]) -> str:
        """Check that the flow takes each event once, and the events of one name in order."""
        for name in taken:
            if name != next((event for event in self._untaken if event[0] == name[0]), None):
                return f"took {name} twice, or before an older event"
            del self._untaken[name]
        return ""

    def _received(self, wait: FlowWait, record: Woken) -> str:
        oldest = next((event for event in self._untaken if event[0] in wait.any_of), None)
        is_in_time = oldest is not None and self._untaken[oldest] <= wait.until_ms
        if record.by_event != is_in_time:
            return f"was woken {'by' if record.by_event else 'without'} an event; next is {oldest}"
        if oldest is not None and is_in_time:
            return self._take([oldest])
        early_ms = wait.until_ms - record.at_ms
        self._drained = wait.any_of
        return f"was woken {early_ms} ms early" if early_ms > 0 else ""

    def _woken(self, record: Woken) -> str:
        wait = self._wait
        self._wait = None
        if wait is None or record.stage != self._stages - 1:
            return f"was woken from stage {record.stage}, in which it does not sleep"
        if self._decided:
            return ""
        return self._received(wait, record) if wait.any_of else self._waited(wait, record)

    def _waited(self, wait: FlowWait, record: Woken) -> str:
        name = (wait.event, wait.item)
        self._untaken.pop(name, None)
        if record.by_event != (name in self._bodies):
            return (
                f"was woken {'by' if record.by_event else 'without'} {name}, which contradicts "
                "the log"
            )
        if not record.by_event:
            self._closed.add(name)
            self._timed_out.add(name)
            if record.at_ms < wait.until_ms:
                return f"was woken {wait.until_ms - record.at_ms} ms early"
        return ""
