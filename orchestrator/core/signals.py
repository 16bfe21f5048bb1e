"""Events for flows: each is validated against its transaction's version, then sent to the log.

The log decides whether an event is the first of its name and whether it is in time.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from raytx.orchestrator.core.effects import CoreCall, ReplyTo
from raytx.orchestrator.core.flow import Flow
from raytx.orchestrator.core.ids import partition_of
from raytx.orchestrator.core.messages import SignalRequest
from raytx.orchestrator.core.operator_actions import WHO_CHARS_MAX
from raytx.orchestrator.core.records import (
    AppendResult,
    AppendStatus,
    Begun,
    Decided,
    Decision,
    Signalled,
    StoredTransaction,
)
from raytx.orchestrator.core.saga import Saga, decode_plain
from raytx.orchestrator.core.tx import check_item
from raytx.orchestrator.errors import DefiniteError, ErrorCode, invalid_input
from raytx.orchestrator.limits import (
    ECHO_CHARS_MAX,
    EVENT_BYTES_MAX,
    FLOW_BYTES_MAX,
    clipped,
    escape_control_characters,
)


class Signals:
    """Handles `SignalRequest`s for transactions whose Begun is durable."""

    def __init__(self, call: CoreCall, sagas: Mapping[tuple[str, int], Saga]) -> None:
        self._call, self._sagas = call, sagas
        # The callers of each record that is on its way to the log
        self._callers: dict[Signalled, list[ReplyTo]] = {}

    def signal(self, caller: ReplyTo, request: SignalRequest, stored: StoredTransaction) -> None:
        """Append the event, or refuse it."""
        try:
            body = self._body_of(request, stored)
        except DefiniteError as error:
            self._call.reject(caller, error.code, error.message)
            return
        sender = escape_control_characters(request.sender[:WHO_CHARS_MAX])
        record = Signalled(
            stored.begun.transaction, request.event, request.item, body, sender, self._call.wall_ms
        )
        callers = self._callers.setdefault(record, [])
        if not callers:
            self._call.append(record)
        callers.append(caller)

    def on_appended(self, record: Signalled, result: AppendResult) -> None:
        for caller in self._callers.pop(record, []):
            if result.status is AppendStatus.STORED:
                self._call.accept(caller, record.transaction)
            else:
                self._call.reject(caller, *_refusal(record, result))

    def hand_over(self, partitions: Collection[int]) -> None:
        """Another shard owns these partitions: ask the callers to send their events again."""
        for record in [one for one in self._callers if partition_of(one.transaction) in partitions]:
            for caller in self._callers.pop(record):
                self._call.ask_to_retry(caller)

    def _body_of(self, request: SignalRequest, stored: StoredTransaction) -> bytes:
        """The body as the event's model encodes it, so that equal events have equal bytes.

        Raises:
            DefiniteError: the event cannot be stored; the message says why.
        """
        begun, records = stored.begun, stored.flow
        if records is None:
            raise _not_a_flow(begun)
        if problem := check_item(request.item):
            raise invalid_input(problem)
        if len(request.body) > EVENT_BYTES_MAX:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"event: its body has {len(request.body)} bytes, at most {EVENT_BYTES_MAX}",
            )
        first = records.event(request.event, request.item)
        flow = self._sagas.get((begun.saga, begun.version))
        if first is not None and first.body == request.body:
            # It was accepted before, perhaps under another model
            return first.body
        if not isinstance(flow, Flow):
            if first is not None or stored.decided is not None:
                # The log will refuse it, and say why
                return request.body
            raise DefiniteError(
                ErrorCode.UNKNOWN_SAGA,
                f"flow {begun.saga!r} version {begun.version} is not in the deployed app, so the "
                "event cannot be validated: deploy that version, then send the event again",
            )
        event = flow.event_named(request.event)
        try:
            data = decode_plain(request.body)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise invalid_input(f"event {event.name}: its body is not msgpack: {error}") from None
        return event.encode(data)


def _not_a_flow(begun: Begun) -> DefiniteError:
    if not begun.saga:
        return DefiniteError(ErrorCode.TOO_LATE, "the key was cancelled before it was submitted")
    return DefiniteError(
        ErrorCode.UNKNOWN_EVENT, f"event: {begun.saga} is a Saga, and only a Flow takes events"
    )


def _refusal(record: Signalled, result: AppendResult) -> tuple[ErrorCode, str]:
    item = f" for item {clipped(record.item, ECHO_CHARS_MAX)!r}" if record.item else ""
    event = f"event {record.event!r}{item}"
    if result.status is AppendStatus.CONFLICT:
        return ErrorCode.EVENT_CONFLICT, f"{event} was already accepted with a different body"
    if result.status is AppendStatus.FULL:
        why = "the transaction log's disk is full: free some space, then send the event again"
        return ErrorCode.DISK_FULL, why
    if result.status is AppendStatus.TOO_LARGE:
        why = f"the flow has too many events, or over {FLOW_BYTES_MAX} bytes of results and events"
        return ErrorCode.TOO_LARGE, f"{event} was not stored: {why}"
    if result.status is AppendStatus.UNKNOWN:
        return ErrorCode.UNKNOWN, f"no transaction {record.transaction} in the log"
    why = _outcome_text(result.decided) if result.decided else "its wait has timed out"
    return ErrorCode.TOO_LATE, f"{event} came too late: {why}"


def _outcome_text(decided: Decided) -> str:
    if decided.decision is Decision.COMMIT:
        return "the transaction has already committed"
    reason = ": ".join(filter(None, (decided.code, decided.message)))
    return f"the transaction has already aborted with {reason}"
