"""Recognises the submits that repeat a key which the log may have lost; see `lost_requests`."""

from __future__ import annotations

from collections.abc import Callable

from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.policy import lost_requests
from raytx.orchestrator.core.policy.lost_requests import RepeatFacts
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptChecks
from raytx.orchestrator.definitions.definition import Definition
from raytx.orchestrator.wire.identities import caller_identity
from raytx.orchestrator.wire.ids import epoch_of
from raytx.orchestrator.wire.messages import SubmitRequest
from raytx.orchestrator.wire.records import Begun


class Repeats:
    """The shell sets the public attributes from the `TakeReply`."""

    def __init__(
        self, call: CoreCall, receipts: ReceiptChecks, watermark_ms: Callable[[], int]
    ) -> None:
        self.last_commit_ms = 0
        self.loss_epoch = 0
        self.deployment = ""
        self.upgraded_ms = 0
        self._call = call
        self._receipts = receipts
        self._watermark_ms = watermark_ms
        self._serving_since_ms = 0

    def take_over(self) -> None:
        self._serving_since_ms = self._call.now_ms

    def lost_run_ms(self, flow: Definition, request: SubmitRequest) -> int:
        """Return the `Begun.due_ms` of a repeat. Any flow may start one that calls a provider."""
        if not (flow.is_flow or self._receipts.calls_providers(flow)):
            return 0
        wall_ms = self._call.wall_ms
        aged_ms = wall_ms - request.age_ms
        facts = RepeatFacts(
            aged_ms=aged_ms,
            dated_ms=request.first_sent_ms or aged_ms,
            serving_since_ms=wall_ms - (self._call.now_ms - self._serving_since_ms),
            lost_since_ms=self._receipts.lost_since_ms,
            loss_ms=self._receipts.loss_ms,
            last_commit_ms=self.last_commit_ms,
            watermark_ms=self._watermark_ms(),
        )
        return lost_requests.lost_run_ms(facts)

    def identity_of(self, request: SubmitRequest, fingerprint: bytes, due_ms: int) -> str:
        """Return the `Begun.caller_identity` of a new transaction, given its `due_ms`."""
        # A lost run of an earlier release had the keys of its id, which no repeat can share.
        if request.origin or request.called_by or 0 < due_ms < self.upgraded_ms:
            return ""
        return caller_identity(self.deployment, request.key, fingerprint)

    def is_harmless(self, begun: Begun, flow: Definition | None) -> bool:
        """Whether a repeat may run unchecked, and only passes its doubt on to its children.

        Its own databases recognise it by its key. A later loss makes it an order like any other.
        """
        if flow is None or not begun.is_resubmitted:
            return False
        is_after_loss = epoch_of(begun.transaction) >= self.loss_epoch
        return is_after_loss and not self._receipts.calls_providers(flow)
