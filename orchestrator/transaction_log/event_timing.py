"""Whether the log may accept an event, given the waits of its flow."""

from __future__ import annotations

from raytx.orchestrator.limits import FLOW_BYTES_MAX
from raytx.orchestrator.wire.log_messages import AppendResult, AppendStatus
from raytx.orchestrator.wire.messages import FlowWait
from raytx.orchestrator.wire.records import FlowRecords, Signalled

# A wake may load all events of its flow, so the number of events is limited as well as their size.
EVENTS_MAX = 1_024
REFUSED = AppendResult(AppendStatus.REFUSED)
BETWEEN_WAITS = AppendResult(AppendStatus.BETWEEN_WAITS)


def untimely_answer(flow: FlowRecords, event: Signalled) -> AppendResult | None:
    """Return the answer to an event that the flow may never take; None for any other event."""
    if _is_late(flow, event):
        # Unless the flow is asleep in a different wait, it may still wait for this event again.
        return BETWEEN_WAITS if flow.wait is None or _awaits(flow.wait, event) else REFUSED
    return BETWEEN_WAITS if _may_be_left_behind(flow, event) else None


def has_room_for(flow: FlowRecords, event: Signalled) -> bool:
    size = sum(len(signal.body) for signal in (*flow.events, event))
    size += sum(len(answer.result) for stage in flow.stages for answer in stage.answers)
    return size <= FLOW_BYTES_MAX and len(flow.events) < EVENTS_MAX


def _awaits(wait: FlowWait | None, event: Signalled) -> bool:
    """Whether this is a `Tx.wait` for exactly this event."""
    if wait is None or wait.any_of:
        return False
    return (wait.event, wait.item) == (event.event, event.item)


def _is_late(flow: FlowRecords, event: Signalled) -> bool:
    """Whether an event was sent after the flow's latest wait for that event had timed out."""
    if flow.wait is not None and event.event in flow.wait.any_of:
        return False
    if flow.wait is not None and _awaits(flow.wait, event):
        return event.at_ms > flow.wait.until_ms
    return any(
        _awaits(flow.stages[wake.stage].wait, event) for wake in flow.wakes if not wake.by_event
    )


def _may_be_left_behind(flow: FlowRecords, event: Signalled) -> bool:
    """Whether the flow has found its inbox empty of such events, and may end without another look.

    That holds until the flow's next wait. A receive of other events with a timeout of zero does not
    count as a wait, because a flow may check several inboxes in a row before it ends.
    """
    wakes = {woken.stage: woken for woken in flow.wakes}
    for stage in reversed(flow.stages):
        if (wait := stage.wait) is None:
            continue
        if event.event in wait.any_of:
            woken = wakes.get(stage.number)
            return not woken.by_event if woken else event.at_ms > wait.until_ms
        if not wait.any_of or wait.until_ms > wait.since_ms + 1:
            return False
    return False
