"""The `cards` service, which charges customers' cards at an external payment provider.

An order has two steps at this service: `authorize` calls the provider, and `record` stores the
payment for later returns. A return claims its refund from the stored payment, and `pay_back`
requests the refund from the provider after the commit.

State: `payment/<order id>` stores the provider's payment id and the amount claimed by refunds. The
payment is first HELD, and then CAPTURED.
"""

import time
from collections.abc import Iterable, Mapping
from typing import Any

from pydantic import SecretStr

from raytx.actors.accounting import AuditChecks, LedgerSums, moved_money
from raytx.actors.models import (
    AmountMinor,
    Currency,
    Identifier,
    Message,
    RefusalCode,
    Result,
    ShortText,
)
from raytx.actors.runtime.handlers.repeatable import repeatable
from raytx.actors.service import Call, NotYet, Refused, Service, State
from raytx.actors.shop.payment import (
    CAPTURED,
    HELD,
    Authorized,
    PaymentSums,
    Refunded,
    RefundRequest,
    claim_refund,
    drop_claim,
    stored_payment,
)
from raytx.actors.shop.payment_intents import KEYS_KEPT_MS, PaymentIntents
from raytx.application.participant import LedgerRow, ServiceAudit
from raytx.wire.ids import began_ms_of

# The payment id of an order that costs nothing.
FREE = "free"


class CardRequest(Message):
    """Hold the price of an order on a card."""

    amount_minor: AmountMinor
    currency: Currency
    # The payment provider issues this token.
    card_token: SecretStr


class RecordRequest(Message):
    """Record the payment of an order."""

    order_id: Identifier
    account: Identifier
    amount_minor: AmountMinor
    currency: Currency
    authorization: ShortText


class Recorded(Result):
    """The provider's id of the payment."""

    authorization: str


class RefundClaimed(Refunded):
    """The refunded amount, and the payment that it comes from."""

    authorization: str


class PayBackRequest(Message):
    """Refund money to the card that paid for the order."""

    authorization: ShortText
    amount_minor: AmountMinor


class PaidBack(Result):
    """The amount that went back to the card."""

    amount_minor: int


class CardPayment(Service):
    """Card payments at a provider.

    Args:
        provider: the provider, or a stand-in for tests.
    """

    name = "cards"
    # If the result of a payment is unknown, an aborted order stays open for this long.
    call_ms_max = 20_000
    keys_kept_ms = 24 * 3_600_000

    def __init__(self, provider: PaymentIntents) -> None:
        self.provider = provider
        super().__init__()

    def check_settings(self) -> None:
        """Refuse to start without the provider's URL and key."""
        self.provider.check_settings()

    async def prepare_authorize(self, call: Call, request: CardRequest) -> Authorized | Refused:
        """Hold the amount on the card."""
        if not request.amount_minor:
            return Authorized(authorization=FREE, amount_minor=0, currency=request.currency)
        found = await self.provider.authorize(
            call.reference, request.amount_minor, request.currency, request.card_token
        )
        if isinstance(found, Refused):
            return found
        return Authorized(
            authorization=found, amount_minor=request.amount_minor, currency=request.currency
        )

    async def commit_authorize(
        self,
        call: Call,  # noqa: ARG002 - a payment is captured once, without a key
        request: CardRequest,  # noqa: ARG002 - all that is held is captured
        result: Authorized,
    ) -> Refused | None:
        if result.authorization == FREE:
            return None
        return await self.provider.capture(result.authorization)

    @repeatable
    async def rollback_authorize(
        self, call: Call, request: CardRequest, result: Authorized | None
    ) -> None:
        """Release the hold, if there is one."""
        if not request.amount_minor:
            return
        if result is not None:
            await self.provider.cancel(result.authorization)
        else:
            await self.provider.cancel_unknown(
                call.reference, request.amount_minor, request.currency, is_old=_is_old(call)
            )

    def prepare_record(self, state: State, request: RecordRequest) -> Recorded | Refused:
        """Record the payment, unless the order already has one."""
        key = f"payment/{request.order_id}"
        if key in state:
            return Refused(
                RefusalCode.DUPLICATE_PAYMENT, f"order {request.order_id} already has a payment"
            )
        state[key] = _payment(request, HELD)
        return Recorded(authorization=request.authorization)

    def commit_record(self, state: State, request: RecordRequest, result: Recorded) -> None:  # noqa: ARG002 - all is in the request
        """Mark the payment as captured, so that it can be refunded."""
        state[f"payment/{request.order_id}"] = _payment(request, CAPTURED)

    def rollback_record(self, state: State, request: RecordRequest, result: Recorded) -> None:  # noqa: ARG002 - as above
        del state[f"payment/{request.order_id}"]

    def prepare_refund(
        self, state: State, request: RefundRequest
    ) -> RefundClaimed | Refused | NotYet:
        """Claim the amount from the payment."""
        claimed = claim_refund(state, request)
        if isinstance(claimed, Refused | NotYet):
            return claimed
        return RefundClaimed(
            amount_minor=request.amount_minor,
            currency=request.currency,
            authorization=claimed["authorization"],
        )

    def commit_refund(self, state: State, request: RefundRequest, result: RefundClaimed) -> None:
        """Do nothing, because `pay_back` transfers the money."""

    def rollback_refund(self, state: State, request: RefundRequest, result: RefundClaimed) -> None:  # noqa: ARG002 - as above
        """Drop the claim, so that the payment can be refunded later."""
        drop_claim(state, request)

    async def perform_pay_back(
        self, call: Call, request: PayBackRequest
    ) -> PaidBack | Refused | NotYet:
        if request.amount_minor:
            refusal_or_not_yet = await self.provider.refund(
                call.reference, request.authorization, request.amount_minor, is_old=_is_old(call)
            )
            if refusal_or_not_yet is not None:
                return refusal_or_not_yet
        return PaidBack(amount_minor=request.amount_minor)

    def audit(
        self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False
    ) -> ServiceAudit:
        """Check that payments and ledger rows agree, for each customer."""
        checks = AuditChecks(purged=purged)
        payments = PaymentSums()
        for key, payment in state.items():
            payments.add(key, payment, checks)
        ledger = LedgerSums(rows, {"record": moved_money, "refund": moved_money})
        prepared = ledger.prepared
        committed = ledger.committed
        for name in sorted(ledger.names().union(payments.held, payments.captured)):
            where = f"account {name}"
            claimed = payments.claimed[name]
            checks.equal(
                where,
                "amount held vs. prepared rows",
                payments.held[name],
                prepared["record"][name],
            )
            checks.matches_rows(
                where, "captured", payments.captured[name], committed["record"][name]
            )
            refunded = claimed - prepared["refund"][name]
            checks.matches_rows(where, "refunded", refunded, committed["refund"][name])
        refunding = sum(prepared["refund"].values())
        return ServiceAudit(
            {
                "captured_minor": sum(payments.captured.values()),
                "refunded_minor": sum(payments.claimed.values()) - refunding,
                "held_minor": sum(payments.held.values()),
            },
            checks.violations,
        )


def _payment(request: RecordRequest, phase: str) -> dict[str, Any]:
    return stored_payment(request, phase) | {"authorization": request.authorization}


def _is_old(call: Call) -> bool:
    # The reference of a tick begins with the tick's time, at which a lost run may have called.
    began_ms = min(began_ms_of(call.transaction), began_ms_of(call.reference))
    return time.time_ns() // 1_000_000 - began_ms > KEYS_KEPT_MS
