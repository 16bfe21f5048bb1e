"""Answers the requests of Stripe's SDK in memory, for development and for `raytx test`.

The card "declined" is declined, and the authorization of "lapsed" lapses before its capture. With
"3ds" the customer authenticates before anyone looks again, and with "3ds-abandoned" never.
"""

import json
import threading
import time
from collections.abc import Mapping
from hashlib import sha256
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import stripe

from raytx.testing import provider_books

Answer = tuple[int, dict[str, Any]]
CENTS_MIN = 50
STATUS_AFTER_CONFIRM = {
    "declined": "requires_payment_method",
    "3ds": "requires_action",
    "3ds-abandoned": "requires_action",
}


class FakeStripe(stripe.HTTPClient):
    name = "fake"
    lock = threading.Lock()

    def request(
        self, method: str, url: str, headers: Any, post_data: Any = None, **_: Any
    ) -> tuple[str, int, Mapping[str, str]]:
        time.sleep(0)  # lets simulated calls overlap
        parts = urlsplit(url)
        fields = dict(parse_qsl(post_data or parts.query))
        path = parts.path.split("/")[2:]
        account = Account()
        with self.lock:
            if method == "get":
                status, body = account.read(path, fields)
            else:
                status, body = account.write(path, fields, headers["Idempotency-Key"])
            return json.dumps(body), status, {}


class Account:
    """The objects of one test, which last as long as its books."""

    def __init__(self) -> None:
        self.books = provider_books()
        self.intents = self.books.state.setdefault("intents", {})
        self.refunds = self.books.state.setdefault("refunds", {})

    def read(self, path: list[str], fields: dict[str, str]) -> Answer:
        match path:
            case ["payment_intents", "search"]:
                step = fields["query"].split("'")[3]
                found = [one for one in self.intents.values() if one["metadata"]["step"] == step]
                return 200, {"object": "search_result", "data": found, "has_more": False}
            case ["payment_intents", reference]:
                intent = self.intent(reference, "requires_capture")
                if (intent["payment_method"], intent["status"]) == ("3ds", "requires_action"):
                    intent["status"] = "requires_capture"
                return 200, intent
            case ["refunds"]:
                found = self.refunds_of(fields["payment_intent"])
                return 200, {"object": "list", "data": found, "has_more": False}
        return error(404, "resource_missing")

    def write(self, path: list[str], fields: dict[str, str], key: str) -> Answer:
        match path:
            case ["payment_intents"]:
                return self.create(fields, key)
            case ["payment_intents", reference, action]:
                return self.change(self.intent(reference, "requires_capture"), action)
            case ["refunds"]:
                return self.refund(self.intent(fields["payment_intent"], "succeeded"), fields, key)
        return error(404, "resource_missing")

    def create(self, fields: dict[str, str], key: str) -> Answer:
        if int(fields["amount"]) < CENTS_MIN:
            return error(400, "amount_too_small")
        reference = id_for(f"pi_{fields['payment_method']}", key)
        created = {
            "id": reference,
            "amount": int(fields["amount"]),
            "amount_received": 0,
            "payment_method": fields["payment_method"],
            "status": "requires_confirmation",
            "metadata": {"step": fields["metadata[step]"]},
        }
        return 200, self.intents.setdefault(reference, created)

    def intent(self, reference: str, status: str) -> dict[str, Any]:
        """Return a PaymentIntent, or make one up with this status if the books do not know it.

        Under `raytx dev`, the books are empty at each request. `raytx test` also tries each
        handler by itself, without the flows that come before it.
        """
        card = reference.removeprefix("pi_").rpartition("_")[0]
        made_up = {
            "id": reference,
            "amount": 99_999_999,
            "amount_received": 99_999_999 if status == "succeeded" else 0,
            "payment_method": card,
            "status": "requires_payment_method" if card == "declined" else status,
            "metadata": {"step": ""},
        }
        return self.intents.get(reference, made_up)

    def change(self, intent: dict[str, Any], action: str) -> Answer:
        reference = intent["id"]
        card = intent["payment_method"]
        # A PaymentIntent allows each action once, whatever the request's idempotency key is.
        once = f"{reference}/{action}"
        match action, intent["status"]:
            case "confirm", "requires_confirmation":
                if card != "declined":
                    self.books.hold(reference, once, amount=intent["amount"])
                intent["status"] = STATUS_AFTER_CONFIRM.get(card, "requires_capture")
                if card == "declined":
                    return error(402, "card_declined", "card_error")
            case "capture", "requires_capture" if card == "lapsed":
                intent["status"] = "canceled"
                return error(400, "charge_expired_for_capture")
            case "capture", "requires_capture":
                self.books.capture(reference, once)
                intent.update(status="succeeded", amount_received=intent["amount"])
            case "cancel", status if status not in ("succeeded", "canceled"):
                self.books.release(reference, once)
                intent["status"] = "canceled"
            case _:
                return error(400, "payment_intent_unexpected_state")
        return 200, intent

    def refund(self, intent: dict[str, Any], fields: dict[str, str], key: str) -> Answer:
        if known := self.refunds.get(id_for("re", key)):
            return 200, known
        refunded = sum(one["amount"] for one in self.refunds_of(intent["id"]))
        left = intent["amount_received"] - refunded
        cents = int(fields.get("amount", left))
        if intent["status"] != "succeeded" or not 0 < cents <= left:
            return error(400, "charge_already_refunded")
        once = key if "amount" in fields else f"{intent['id']}/refund"
        self.books.release(intent["id"], once, amount=cents)
        refund = {
            "id": id_for("re", key),
            "object": "refund",
            "payment_intent": intent["id"],
            "amount": cents,
            "status": "succeeded",
            "metadata": {"step": fields.get("metadata[step]", "")},
        }
        self.refunds[refund["id"]] = refund
        return 200, refund

    def refunds_of(self, reference: str) -> list[dict[str, Any]]:
        return [one for one in self.refunds.values() if one["payment_intent"] == reference]


def id_for(prefix: str, key: str) -> str:
    """Give a repeated idempotency key the same object."""
    return f"{prefix}_{sha256(key.encode()).hexdigest()[:24]}"


def error(status: int, code: str, kind: str = "invalid_request_error") -> Answer:
    return status, {"error": {"type": kind, "code": code, "message": code}}
