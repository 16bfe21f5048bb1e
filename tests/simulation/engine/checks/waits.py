"""Checks that each event reaches its wait, and that flows wake neither early nor twice."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from raytx.errors import ErrorCode
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.testing.simulation.workload import Signal
from raytx.values.notes import same_content
from raytx.wire.messages import FlowWait
from raytx.wire.records import Begun, Decided, Record, Signalled, Staged, Woken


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
