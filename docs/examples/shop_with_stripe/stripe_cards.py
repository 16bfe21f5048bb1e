"""The shop's `Cards` for Stripe. Copy this file and `fake_stripe.py` into the package `shop`."""

import os
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import httpx2
import stripe

from raytx import Abort, Call, Event, NotSent, NotYet, Refused, Service, Tx, WaitTimeout, repeatable

from .fake_stripe import FakeStripe
from .messages import Payment

CURRENCY = "usd"
# How many keys one step may use up on creating its PaymentIntent.
CREATE_KEYS_MAX = 5
# A PaymentIntent with one of these statuses can still become an authorization.
UNDECIDED = ("requires_action", "processing")
# A payment has already succeeded if an order is submitted again after a restore.
AUTHORIZED = ("requires_capture", "succeeded")
# With these codes, the customer has the money back, or may get it from the bank.
REPAID = ("charge_already_refunded", "charge_disputed", "refund_disputed_payment")
CANCELLABLE = (
    "requires_payment_method",
    "requires_confirmation",
    "requires_action",
    "requires_capture",
)

# The body is the PaymentIntent's id. The flow reads the status from Stripe, not from the webhook.
payment_changed = Event("payment_changed", str)


class Authorization(Payment):
    status: str


class Cards(Service):
    name = "cards"
    call_ms_max = 10_000
    keys_kept_ms = 24 * 3_600_000

    def __init__(self) -> None:
        url = os.environ["STRIPE_URL"]
        # Unlike the SDK's default client, this one follows no redirects, as `NotSent` requires.
        http = stripe.HTTPXClient(timeout=8, allow_sync_methods=True)
        self.stripe = stripe.StripeClient(
            os.environ["STRIPE_SECRET_KEY"],
            base_addresses={"api": url},
            http_client=FakeStripe() if url == "http://fake" else http,
            max_network_retries=0,  # raytx retries
        ).v1
        self.intents = self.stripe.payment_intents
        super().__init__()

    def prepare_hold(self, call: Call, card: str, cents: int) -> Payment | Refused:
        """Authorize a card while the customer is not there to authenticate."""
        held = self.authorize(call, "", card, cents)
        if isinstance(held, Refused):
            return held
        if held.status not in AUTHORIZED:
            self.cancel(held.reference)
            return Refused("DECLINED", "the bank wants the customer to authenticate")
        return Payment(reference=held.reference, cents=held.cents)

    commit_hold = None  # a later flow captures the money

    @repeatable
    def rollback_hold(self, call: Call, card: str, cents: int, result: Payment | None) -> None:
        for reference in [result.reference] if result else self.find(call, "", card, cents):
            self.cancel(reference)

    def prepare_secure_hold(
        self, call: Call, order: str, card: str, cents: int
    ) -> Authorization | Refused:
        """Begin an authorization that may need 3-D Secure; see `hold_with_3ds`."""
        return self.authorize(call, order, card, cents)

    commit_secure_hold = None

    @repeatable
    def rollback_secure_hold(
        self, call: Call, order: str, card: str, cents: int, result: Authorization | None
    ) -> None:
        for reference in [result.reference] if result else self.find(call, order, card, cents):
            self.cancel(reference)

    def query_status(self, call: Call, reference: str) -> str:
        return self.intents.retrieve(reference).status

    @repeatable
    def perform_capture(self, call: Call, reference: str) -> Refused | None:
        intent = self.change(reference, self.intents.capture, "requires_capture")
        if intent.status == "processing":
            raise RuntimeError(f"{reference} is still processing")
        if intent.status == "canceled":
            return Refused("CAPTURE_DECLINED", f"the authorization of {call.reference} has lapsed")
        # Somebody may have captured a part, or refunded, in Stripe's Dashboard.
        cents = self.cents_kept(intent)
        if 0 < cents < intent.amount:
            raise RuntimeError(f"{reference} has paid only {cents} of {intent.amount} cents")
        return None if cents else Refused("CAPTURE_DECLINED")

    @repeatable
    def perform_void(self, call: Call, reference: str) -> None:
        self.cancel(reference)

    def perform_refund(self, call: Call, refund: Payment) -> Refused | NotYet | None:
        # A replayed 500 can hide a refund, and a replayed success has an outdated status.
        try:
            refunds = self.stripe.refunds.list({"payment_intent": refund.reference})
        except stripe.APIConnectionError as error:
            raise_if_unsent(error)
            raise
        earlier = (one for one in refunds.auto_paging_iter() if step_of(one) == call.reference)
        try:
            made = next(earlier, None) or self.stripe.refunds.create(
                {
                    "payment_intent": refund.reference,
                    "amount": refund.cents,
                    "metadata": {"step": call.reference},
                },
                {"idempotency_key": call.idempotency_key},
            )
        except stripe.InvalidRequestError as error:
            if error.code in REPAID:
                return Refused("REFUND_NOT_DUE", f"{error.code}: do not repay it in another way")
            return rejection("REFUND_REJECTED", error)
        if made.status in ("failed", "canceled"):
            return Refused("REFUND_FAILED", f"repay {made.id} another way, and resolve the step")
        if made.status != "succeeded":
            return NotYet(f"{made.id} is {made.status}", retry_after_ms=60_000, is_found=True)
        return None

    def authorize(self, call: Call, order: str, card: str, cents: int) -> Authorization | Refused:
        reference = self.create(call, order, card, cents)
        if isinstance(reference, Refused):
            return reference
        try:
            status = self.change(reference, self.intents.confirm, "requires_confirmation").status
        except stripe.InvalidRequestError as error:
            # A refused step gets no rollback, and an earlier confirmation may still be on its way.
            self.cancel(reference)
            return rejection("PAYMENT_REJECTED", error)
        if status in (*AUTHORIZED, *UNDECIDED):
            return Authorization(reference=reference, cents=cents, status=status)
        if status == "requires_payment_method":
            return Refused("DECLINED")
        return Refused("PAYMENT_REJECTED", f"{reference} is {status}")

    def create(self, call: Call, order: str, card: str, cents: int) -> str | Refused:
        """Return the id of the step's PaymentIntent, which holds no money until it is confirmed."""
        for number in range(CREATE_KEYS_MAX):
            try:
                return self.intents.create(
                    {
                        "amount": cents,
                        "currency": CURRENCY,
                        "capture_method": "manual",
                        "allowed_payment_method_types": ["card"],
                        "payment_method": card,
                        "metadata": {"step": call.reference, "order": order},
                    },
                    {"idempotency_key": f"{call.reference}-create-{number}"},
                ).id
            except stripe.CardError as error:
                return rejection("DECLINED", error)
            except stripe.InvalidRequestError as error:
                return rejection("PAYMENT_REJECTED", error)
            except stripe.APIConnectionError as error:
                if number == 0:
                    raise_if_unsent(error)
                raise
            except stripe.APIError as error:
                # If Stripe has stored an error for this key, nobody has learned an id to confirm.
                if error.http_status != 500 or not is_replayed(error):
                    raise
        return Refused("PROVIDER_FAILED")

    def find(self, call: Call, order: str, card: str, cents: int) -> list[str]:
        """Return the PaymentIntents of a step whose answer was lost."""
        # The search misses recent ones, and repeating the request misses those of forgotten keys.
        created = self.create(call, order, card, cents)
        found = self.intents.search({"query": f"metadata['step']:'{call.reference}'"})
        references = {intent.id for intent in found.auto_paging_iter()}
        return sorted(references if isinstance(created, Refused) else references | {created})

    def cancel(self, reference: str) -> None:
        intent = self.change(reference, self.intents.cancel, *CANCELLABLE)
        is_refunded = intent.status == "succeeded" and not self.cents_kept(intent)
        if intent.status != "canceled" and not is_refunded:
            raise RuntimeError(f"{reference} cannot be cancelled, because it is {intent.status}")

    def change(
        self, reference: str, act: Callable[[str], stripe.PaymentIntent], *statuses: str
    ) -> stripe.PaymentIntent:
        """Act on a PaymentIntent if it has one of these statuses, and return it as it is now.

        The status lets each action happen only once. A stable key would add nothing, and would
        replay a 500 for a day.
        """
        intent = self.intents.retrieve(reference)
        if intent.status not in statuses:
            return intent
        try:
            return act(reference)
        except stripe.CardError:
            return self.intents.retrieve(reference)
        except stripe.InvalidRequestError:
            # Another call may have been faster, or the authorization may have just lapsed.
            intent = self.intents.retrieve(reference)
            if intent.status in statuses:
                raise
            return intent

    def refunds_of(self, reference: str) -> list[stripe.Refund]:
        return list(self.stripe.refunds.list({"payment_intent": reference}).auto_paging_iter())

    def cents_kept(self, intent: stripe.PaymentIntent) -> int:
        """Return what Stripe has received for a payment, and has not refunded."""
        if intent.status != "succeeded":
            return 0
        refunds = self.refunds_of(intent.id)
        refunded = sum(one.amount for one in refunds if one.status not in ("failed", "canceled"))
        return intent.amount_received - refunded


def rejection(code: str, error: stripe.StripeError) -> Refused:
    return Refused(code, error.code or "Stripe has rejected the request")


def raise_if_unsent(error: stripe.APIConnectionError) -> None:
    """Use this only for a handler's first request. A lost answer has another cause."""
    if isinstance(error.__cause__, httpx2.ConnectError | httpx2.ConnectTimeout):
        raise NotSent from error


def is_replayed(error: stripe.StripeError) -> bool:
    return (error.headers or {}).get("Idempotent-Replayed") == "true"


def step_of(refund: stripe.Refund) -> str:
    return refund.to_dict().get("metadata", {}).get("step", "")


async def hold_with_3ds(tx: Tx, cards: Cards, order: str, card: str, cents: int) -> Payment:
    """Authorize a card, and give the customer half an hour to authenticate.

    The flow must list `payment_changed` among its events.
    """
    held = await tx.step(cards.prepare_secure_hold, order, card, cents)
    status = held.status
    closes = tx.now + timedelta(minutes=30)
    while status in UNDECIDED and tx.now < closes:
        # The webhook only ends the wait early, so it may come early, twice or never.
        with suppress(WaitTimeout):
            await tx.receive(payment_changed, timeout=timedelta(minutes=5))
        status = await tx.step(cards.query_status, held.reference)
    if status not in AUTHORIZED:
        raise Abort("NOT_AUTHENTICATED")
    return Payment(reference=held.reference, cents=cents)
