"""Validates events for flows against their transaction's version, and sends them to the log.

The log decides whether an event is the first with its name and whether the event arrived in time.
If a wait or a receive has timed out, its events are held here while the flow runs, because the flow
may either wait again or end. A held event is resent to the log when the flow next waits or is
decided.

To accept an event, the shard needs none of the flow's other records. The shard loads them only
before refusing an event, because the event may be a duplicate of one that was accepted under an
older model.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import msgspec

from raytx.definitions.definition import Definition, decode_plain
from raytx.definitions.event import Event, check_item, encode_again
from raytx.definitions.flow import Flow
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.limits import (
    ECHO_CHARS_MAX,
    EVENT_BYTES_MAX,
    FLOW_BYTES_MAX,
    clipped,
    escape_control_characters,
)
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.effects import NOT_THE_OWNER, Lookup, ReplyTo, Subscriber
from raytx.orchestrator.core.recovery.operator_actions import WHO_CHARS_MAX
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.values.added_fields import extends
from raytx.values.codec import codec_of
from raytx.values.notes import same_content, without_notes
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import SignalRequest
from raytx.wire.records import Begun, Decided, Decision, Signalled, StoredTransaction

# After an event has been held this long, the shard asks the sender to resend it. This avoids
# holding events for senders that have disconnected.
PENDING_MS_MAX = 10_000


class _Sender(NamedTuple):
    caller: ReplyTo
    # Set if the event has not been compared with the flow's records.
    unchecked: SignalRequest | None
    is_by_key: bool


class Signals:
    """Handles `SignalRequest`s for transactions whose Begun is durable.

    Attributes:
        held: the events that are waiting for their flow's next wait or decision, by transaction.
    """

    def __init__(self, call: CoreCall, flows: Mapping[tuple[str, int], Definition]) -> None:
        self._call = call
        self._flows = flows
        # The senders of each record that is held or on its way to the log.
        self._senders: dict[Signalled, list[_Sender]] = {}
        self.held: dict[str, list[tuple[Signalled, int]]] = {}

    def look_up(self, caller: ReplyTo, request: SignalRequest, *, is_brief: bool) -> None:
        """Load a transaction that is not in memory, and pass the result to `signal`."""
        subscriber = Subscriber(caller, None)
        lookup = Lookup(
            subscriber, request.key, request.transaction, request=request, is_brief=is_brief
        )
        self._call.look_up(lookup)

    def signal(
        self, caller: ReplyTo, request: SignalRequest, stored: StoredTransaction, *, is_brief: bool
    ) -> None:
        """Append an event to the log, or refuse the event.

        If `is_brief` is true, `stored` was loaded without the flow's records.
        """
        try:
            body = self._body_of(request, stored)
        except DefiniteError as error:
            if is_brief and stored.begun.is_flow:
                self.look_up(caller, request, is_brief=False)
            else:
                self._call.reject(caller, error.code, error.message, error.field)
            return
        sender = escape_control_characters(request.sender[:WHO_CHARS_MAX])
        record = Signalled(
            stored.begun.transaction,
            request.event,
            request.item,
            body,
            sender,
            self._call.wall_ms,
            request.origin,
        )
        senders = self._senders.setdefault(record, [])
        if not senders:
            self._call.append(record)
        senders.append(_Sender(caller, request if is_brief else None, not request.transaction))

    def signal_open(self, caller: ReplyTo, request: SignalRequest, txn: Transaction) -> None:
        records = txn.flow.records if txn.flow else None
        stored = StoredTransaction(txn.begun, txn.state, txn.decided, flow=records)
        self.signal(caller, request, stored, is_brief=False)

    def on_appended(self, record: Signalled, result: AppendResult, txn: Transaction | None) -> None:
        """Answer the senders of an event; `txn` is its flow, if that is in memory."""
        records = txn.flow.records if txn and txn.flow else None
        is_stored = result.status is AppendStatus.STORED
        if is_stored and records is not None and not records.event(record.event, record.item):
            records.events.append(record)
        if result.status is AppendStatus.BETWEEN_WAITS:
            if record in self._senders:
                until_ms = self._call.now_ms + PENDING_MS_MAX
                self.held.setdefault(record.transaction, []).append((record, until_ms))
            return
        for caller, unchecked, is_by_key in self._senders.pop(record, []):
            if result.status in (AppendStatus.STORED, AppendStatus.ALREADY_SENT):
                self._call.accept(caller, record.transaction)
            elif result.status is AppendStatus.CONFLICT and unchecked is not None:
                self.look_up(caller, unchecked, is_brief=False)
            elif result.redriven_as and is_by_key:
                self._call.ask_to_retry(caller, "the key has moved to a new attempt")
            else:
                self._call.reject(caller, *_refusal(record, result))

    def release(self, transaction: str) -> None:
        """Resend a flow's held events to the log, now that the flow waits or is decided."""
        for record, _ in self.held.pop(transaction, []):
            self._call.append(record)

    def expire(self) -> None:
        for transaction, held in list(self.held.items()):
            while held:
                record, until_ms = held[0]
                if until_ms > self._call.now_ms:
                    break
                del held[0]
                self._ask_to_retry(record, "the flow may still wait for this event again")
            if not held:
                del self.held[transaction]

    def hand_over(self, partitions: Collection[int]) -> None:
        """Ask callers to resend their events, because another shard owns these partitions."""
        for record in [
            event for event in self._senders if partition_of(event.transaction) in partitions
        ]:
            self.held.pop(record.transaction, None)
            self._ask_to_retry(record, NOT_THE_OWNER)

    def _ask_to_retry(self, record: Signalled, why: str) -> None:
        for sender in self._senders.pop(record):
            self._call.ask_to_retry(sender.caller, why)

    def _body_of(self, request: SignalRequest, stored: StoredTransaction) -> bytes:
        """Re-encode the body with the event's model, so that equal events have equal bytes.

        Raises:
            DefiniteError: the event cannot be stored; the message says why.
        """
        begun = stored.begun
        records = stored.flow
        if records is None or not begun.is_flow:
            raise _not_a_flow(begun)
        if problem := check_item(request.item):
            raise invalid_input(problem, "item")
        if len(request.body) > EVENT_BYTES_MAX:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"event: its body has {len(request.body)} bytes, but the limit is "
                f"{EVENT_BYTES_MAX}",
            )
        first = records.event(request.event, request.item)
        flow = self._flows.get((begun.flow, begun.version))
        if first is not None and first.body in (request.body, without_notes(request.body)):
            # The event was accepted earlier, perhaps under a different model.
            return first.body
        if not isinstance(flow, Flow):
            if first is not None or stored.decided is not None:
                # The log will refuse this event and give the reason.
                return request.body
            raise DefiniteError(
                ErrorCode.UNKNOWN_SAGA,
                f"flow {begun.flow!r} version {begun.version} is not in the deployed app, so the "
                "event cannot be validated: deploy that version, then send the event again",
            )
        event = flow.event_named(request.event)
        try:
            decode_plain(request.body)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise invalid_input(f"event {event.name}: its body is not msgpack: {error}") from None
        body = encode_again(event, request.body)
        return first.body if first is not None and _is_repeat(event, first.body, body) else body


def _is_repeat(event: Event[Any], first: bytes, body: bytes) -> bool:
    """Whether a body equals that of the first event, allowing for an earlier model or release."""
    if same_content(first, body) or extends(codec_of(event.body_model), body, first):
        return True
    try:
        return same_content(encode_again(event, first), body)
    except DefiniteError:
        return False


def _not_a_flow(begun: Begun) -> DefiniteError:
    if not begun.flow:
        return DefiniteError(ErrorCode.TOO_LATE, "the key was cancelled before it was submitted")
    return DefiniteError(
        ErrorCode.UNKNOWN_EVENT, f"event: {begun.flow} is a Saga, and only a Flow takes events"
    )


def _refusal(record: Signalled, result: AppendResult) -> tuple[ErrorCode, str]:
    item = f" for item {clipped(record.item, ECHO_CHARS_MAX)!r}" if record.item else ""
    event = f"event {record.event!r}{item}"
    if result.status is AppendStatus.CONFLICT and record.origin is not None:
        why = "give each tx.signal its own item=, such as tx.transaction"
        return ErrorCode.EVENT_CONFLICT, f"{event} was already accepted from another sender: {why}"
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
    why = "the wait for this event has timed out"
    if result.decided is not None:
        # A flow stores this refusal in its own records, which an erasure of the target would miss.
        why = _outcome_text(result.decided, with_message=record.origin is None)
    if result.redriven_as:
        why += f". It was redriven as {result.redriven_as}: send the event to that id, or the key"
    return ErrorCode.TOO_LATE, f"{event} came too late: {why}"


def _outcome_text(decided: Decided, *, with_message: bool) -> str:
    if decided.decision is Decision.COMMIT:
        return "the transaction has already committed"
    reason = ": ".join(filter(None, (decided.code, decided.message if with_message else "")))
    return f"the transaction has already aborted with {reason}"
