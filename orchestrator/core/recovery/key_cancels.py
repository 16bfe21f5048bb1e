"""Cancels a key that no open transaction has, by binding it to an aborted transaction."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from raytx.errors import ErrorCode
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.effects import (
    EndedTransaction,
    Lookup,
    Subscriber,
    rejection,
    retry_message,
)
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptCheck, ReceiptChecks
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import OutcomeMessage, OutcomeStatus
from raytx.wire.reasons import UNKNOWN_KEY, Reason
from raytx.wire.records import CancelledKey, Decided, Decision, Record, StoredTransaction

_IS_BATCH: Final = (
    "key: nothing was cancelled, because this is the key of a batch: cancel its children with "
    "`client.cancel_batch(key)` or `raytx cancel --batch KEY`"
)


class KeyCancels:
    """`answer` tells callers about the transaction to which the log has already bound their key."""

    def __init__(
        self,
        call: CoreCall,
        receipts: ReceiptChecks,
        answer: Callable[[StoredTransaction, list[Subscriber]], None],
    ) -> None:
        self._call = call
        self._receipts = receipts
        self._answer = answer
        # The callers waiting for a CancelledKey record to be appended, by the record's id.
        self._waiting: dict[str, Subscriber] = {}

    def begin(self, identity: str, key: str, subscriber: Subscriber) -> None:
        self._waiting[identity] = subscriber
        if self._receipts.may_find_key:
            self._receipts.check_key(identity, key, partial(self._on_checked, key))
        else:
            self._call.append(CancelledKey(identity, key, self._call.wall_ms))

    def on_appended(self, record: CancelledKey, result: AppendResult) -> None:
        subscriber = self._waiting.pop(record.transaction, None)
        if subscriber is None:
            return
        if result.status is AppendStatus.BOUND and result.stored is not None:
            self._answer(result.stored, [subscriber])
            return
        if result.spent is not None:
            self._call.reject_spent_key(subscriber.caller, result.spent)
            return
        if result.status is AppendStatus.FULL:
            self._call.reject_disk_full(subscriber.caller)
            return
        if result.status is AppendStatus.REFUSED:
            self._call.reject(subscriber.caller, ErrorCode.INVALID_INPUT, _IS_BATCH, field="key")
            return
        decided = Decided(record.transaction, Decision.ABORT, record.at_ms, ErrorCode.CANCELLED)
        self._call.effects.endings.append(EndedTransaction(None, decided, {}, record.at_ms))
        self._call.answer(
            subscriber.caller,
            OutcomeMessage(
                subscriber.caller.number,
                record.transaction,
                OutcomeStatus.ABORTED,
                results=[],
                code=ErrorCode.CANCELLED,
                message=UNKNOWN_KEY,
                applied=True,
                reason_code=Reason.UNKNOWN_KEY,
            ),
        )

    def on_fenced(self, record: Record) -> None:
        if (subscriber := self._waiting.pop(record.transaction, None)) is not None:
            self._call.ask_to_retry(subscriber.caller)

    def hand_over(self, partitions: Collection[int]) -> None:
        for identity in [one for one in self._waiting if partition_of(one) in partitions]:
            self._call.ask_to_retry(self._waiting.pop(identity).caller)

    def _on_checked(self, key: str, check: ReceiptCheck) -> None:
        """Bind a cancelled key to an abort, unless it may be a committed order that was lost."""
        if check.transaction not in self._waiting:
            return
        if not (check.committed or check.problem):
            self._call.append(CancelledKey(check.transaction, key, self._call.wall_ms))
            return
        subscriber = self._waiting.pop(check.transaction)
        if_unknown = retry_message(subscriber.caller.number)
        if check.committed:
            why = f"{check.proof}, but the log has lost it in a failover or restore"
            if_unknown = rejection(subscriber.caller, ErrorCode.TOO_LATE, why)
        self._call.look_up(Lookup(subscriber, key, transaction="", default=if_unknown))
