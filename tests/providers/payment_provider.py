"""A fake payment provider that follows the documentation of Stripe's PaymentIntents.

    python tests/providers/payment_provider.py --port 4242 --fault lost --every 10

This command starts it on 127.0.0.1, where every tenth request takes effect but its response is
lost. Cards are tokens: `tok_chargeDeclined` is declined, and all others are accepted. The secret
key is SECRET_KEY.

It is as strict as the documentation: it rejects unknown parameters and those that a request's API
version lacks, replays stored answers (errors too), and returns lists a page at a time.
"""

from __future__ import annotations

import argparse
import asyncio
import copy
import itertools
import re
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, override
from urllib.parse import parse_qsl

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route

SECRET_KEY = "sk_test_not_a_real_key"
LATE_S = 0.3
# The payment statuses before and after each action.
MOVES = {
    "confirm": ("requires_payment_method", "requires_capture"),
    "capture": ("requires_capture", "succeeded"),
}
CANCELABLE = ("requires_payment_method", "requires_capture")
# "500" is stored under the idempotency key after the request has taken effect. "down" occurs before
# the request is processed at all.
FAULTS = ("lost", "late", "twice", "500", "down", "html", "busy")
# The last version is the account's default.
VERSIONS = ("2026-08-26.dahlia", "2026-09-30.endive")
KEY_CHARS_MAX = 255
AMOUNT_MAX = 99_999_999
PAGE_MAX = 100
# The required and the optional parameters, by method and path.
ENDPOINTS = {
    "POST payment_methods": ("type card[token]", ""),
    "POST payment_intents": (
        "amount currency",
        "capture_method metadata[key] payment_method_types[]",
    ),
    "GET payment_intents/search": ("query", "limit page"),
    "GET payment_intents/ID": ("", ""),
    "POST payment_intents/ID/confirm": ("payment_method", "error_on_requires_action"),
    "POST payment_intents/ID/capture": ("", ""),
    "POST payment_intents/ID/cancel": ("", ""),
    "GET refunds": ("", "payment_intent limit starting_after"),
    "POST refunds": ("payment_intent", "amount metadata[key]"),
}


def error(status: int, kind: str, code: str, message: str, **more: Any) -> tuple[int, dict]:
    return status, {"error": {"type": kind, "code": code, "message": message} | more}


def invalid(code: str, message: str, status: int = 400, **more: Any) -> tuple[int, dict]:
    return error(status, "invalid_request_error", code, message, **more)


def rejection(method: str, path: str, given: dict, headers: Mapping[str, str]) -> tuple | None:
    """The error for an invalid request, which is not stored under the idempotency key."""
    endpoint = f"{method} {re.sub(r'/pi_[^/]+', '/ID', path)}"
    required, optional = (set(names.split()) for names in ENDPOINTS.get(endpoint, ("", "")))
    version = headers.get("stripe-version", VERSIONS[-1])
    unknown = given.keys() - required - optional
    missing = required - given.keys()
    checks = [
        (headers.get("authorization") != f"Bearer {SECRET_KEY}", 401, "", "Invalid API key"),
        (version not in VERSIONS, 400, "", f"Invalid API version: {version}"),
        (endpoint not in ENDPOINTS, 404, "", f"No such endpoint: {endpoint}"),
        (len(headers.get("idempotency-key", "")) > KEY_CHARS_MAX, 400, "", "Key is too long"),
        (unknown, 400, "parameter_unknown", f"Unknown: {unknown}"),
        (missing, 400, "parameter_missing", f"Missing: {missing}"),
        (not 1 <= int(given.get("limit", 1)) <= PAGE_MAX, 400, "", "Limit is out of range"),
        (
            "payment_method_types[]" in given and version >= "2026-09-30",
            400,
            "payment_method_types_no_longer_supported",
            "This version has no payment_method_types",
        ),
    ]
    return next(
        (invalid(code, text, status) for fails, status, code, text in checks if fails), None
    )


def page_of(found: list[dict], after: str | None, given: dict) -> dict:
    """One page of a list, the newest first."""
    rest = found[::-1]
    if after is not None:
        rest = rest[[one["id"] for one in rest].index(after) + 1 :]
    limit = int(given.get("limit", 10))
    return {"object": "list", "data": rest[:limit], "has_more": len(rest) > limit}


class PaymentProvider:
    """The provider's records, and the faults to inject into its responses.

    Args:
        earlier: a provider whose payments this provider starts with.

    Attributes:
        fault: takes a request's number, starting at 1, and returns one of FAULTS or "".
        payments: every payment by id, as the provider returns it.
        refunds: every refund.
        refund_status: the status that a new refund gets.
        search_lags: whether the search finds nothing yet; it is only eventually consistent.
        requests: (method, path, parameters, idempotency key) of every request.
    """

    def __init__(
        self, fault: Callable[[int], str] = lambda _: "", earlier: PaymentProvider | None = None
    ) -> None:
        self.fault = fault
        self.payments: dict[str, dict] = copy.deepcopy(earlier.payments) if earlier else {}
        self.refunds: list[dict] = []
        self.refund_status = "succeeded"
        self.search_lags = False
        self.requests: list[tuple[str, str, dict, str]] = []
        self._cards: dict[str, str] = {}
        self._answers: dict[str, tuple[tuple[str, dict], tuple[int, dict]]] = {}
        self._running: set[str] = set()
        self._ids = itertools.count(1_000_000 if earlier else 1)
        self.app = Starlette(
            routes=[Route("/v1/{path:path}", self._serve, methods=["GET", "POST"])]
        )

    @property
    def held_minor(self) -> int:
        return sum(p["amount"] for p in self.payments.values() if p["status"] == "requires_capture")

    @property
    def captured_minor(self) -> int:
        return sum(p["amount"] for p in self.payments.values() if p["status"] == "succeeded")

    @property
    def refunded_minor(self) -> int:
        return sum(r["amount"] for r in self.refunds if r["status"] == "succeeded")

    def forget_keys(self) -> None:
        """Expire all idempotency keys, as the real provider does after a day."""
        self._answers.clear()

    def answer(
        self, method: str, path: str, given: dict, headers: Mapping[str, str], fault: str = ""
    ) -> Response:
        """Execute the request, or replay the response stored under its key, even an error."""
        if rejected := rejection(method, path, given, headers):
            return _json(rejected)
        key = headers.get("idempotency-key", "") if method == "POST" else ""
        if key in self._answers:
            before, answer = self._answers[key]
            if before == (path, given):
                return _json(answer, {"Idempotent-Replayed": "true"})
            return _json(error(400, "idempotency_error", "", "The key has another request"))
        answer = self._do(method, path, given)
        if fault == "500":
            answer = error(500, "api_error", "", "An unknown error occurred")
        if key:
            self._answers[key] = (path, given), copy.deepcopy(answer)
        return _json(answer)

    async def _serve(self, request: Request) -> Response:
        path = request.path_params["path"]
        form = dict(parse_qsl((await request.body()).decode()))
        key = request.headers.get("idempotency-key", "")
        self.requests.append((request.method, path, form, key))
        fault = self.fault(len(self.requests))
        if fault == "busy":
            return _json(invalid("rate_limit", "Too many requests", 429), {"Retry-After": "2"})
        if fault == "down":
            return _json(error(500, "api_error", "", "An unknown error occurred"))
        if key and key in self._running:
            return _json(error(409, "idempotency_error", "idempotency_key_in_use", "in use"))
        self._running.add(key)
        try:
            if fault == "late":
                await asyncio.sleep(LATE_S)
            given = form or dict(request.query_params)
            for _ in range(2 if fault == "twice" else 1):
                answer = self.answer(request.method, path, given, request.headers, fault)
        finally:
            self._running.discard(key)
        if fault == "lost":
            return _Lost()
        return HTMLResponse("<h1>Bad Gateway</h1>", 502) if fault == "html" else answer

    def _do(self, method: str, path: str, given: dict) -> tuple[int, dict]:
        match path.split("/"):
            case ["payment_methods"]:
                answer = self._add_card(given["card[token]"])
            case ["payment_intents"]:
                answer = self._create(given)
            case ["payment_intents", "search"]:
                answer = 200, self._search(given)
            case ["refunds"] if method == "GET":
                found = [r for r in self.refunds if r["payment_intent"] == given["payment_intent"]]
                answer = 200, page_of(found, given.get("starting_after"), given)
            case ["refunds"]:
                answer = self._refund(given)
            case ["payment_intents", name, *action] if name in self.payments:
                answer = self._move(self.payments[name], "".join(action), given)
            case _:
                text = f"No such thing: {path}"
                answer = error(404, "invalid_request_error", "resource_missing", text)
        return answer

    def _search(self, given: dict) -> dict:
        (key,) = re.findall(r"^metadata\['key'\]:'([^']+)'$", given["query"])
        found = [p for p in self.payments.values() if p["metadata"]["key"] == key]
        after = given["page"].removeprefix("after-") if "page" in given else None
        page = page_of([] if self.search_lags else found, after, given)
        following = f"after-{page['data'][-1]['id']}" if page["has_more"] else None
        return page | {"object": "search_result", "next_page": following}

    def _add_card(self, token: str) -> tuple[int, dict]:
        if not token.startswith("tok_"):
            return error(
                400, "invalid_request_error", "resource_missing", f"No such token: {token}"
            )
        name = f"pm_{next(self._ids)}"
        self._cards[name] = token
        return 200, {"id": name, "object": "payment_method"}

    def _create(self, given: dict) -> tuple[int, dict]:
        amount = int(given["amount"])
        assert given["capture_method"] == "manual"
        if amount < 30:
            return error(
                400, "invalid_request_error", "amount_too_small", "Amount must be 30 or more"
            )
        if amount > AMOUNT_MAX:
            return invalid("amount_too_large", "Amount has more than eight digits", param="amount")
        if not re.fullmatch("[a-z]{3}", given["currency"]):
            return invalid("", "Invalid currency", param="currency")
        name = f"pi_{next(self._ids)}"
        self.payments[name] = {
            "id": name,
            "object": "payment_intent",
            "amount": amount,
            "currency": given["currency"],
            "metadata": {"key": given["metadata[key]"]},
            "status": "requires_payment_method",
        }
        return 200, self.payments[name]

    def _move(self, payment: dict, action: str, given: dict) -> tuple[int, dict]:
        if action:
            before, after = MOVES.get(action, (payment["status"], "canceled"))
            if payment["status"] != before or (
                action == "cancel" and payment["status"] not in CANCELABLE
            ):
                text = f"This PaymentIntent cannot be used: it has a status of {payment['status']}"
                return error(
                    400,
                    "invalid_request_error",
                    "payment_intent_unexpected_state",
                    text,
                    payment_intent=payment,
                )
            if action == "confirm" and self._cards[given["payment_method"]] == "tok_chargeDeclined":
                text = "Your card was declined."
                return error(402, "card_error", "card_declined", text, payment_intent=payment)
            payment["status"] = after
        return 200, payment

    def _refund(self, given: dict) -> tuple[int, dict]:
        payment = self.payments.get(given["payment_intent"])
        amount = int(given["amount"])
        if payment is None:
            return invalid("resource_missing", "No such payment", param="payment_intent")
        refunded = sum(
            r["amount"]
            for r in self.refunds
            if r["payment_intent"] == payment["id"] and r["status"] not in ("failed", "canceled")
        )
        if payment["status"] != "succeeded" or amount > payment["amount"] - refunded:
            text = "Refund amount is greater than unrefunded amount on charge"
            return error(400, "invalid_request_error", "charge_already_refunded", text)
        refund = {
            "id": f"re_{next(self._ids)}",
            "object": "refund",
            "amount": amount,
            "payment_intent": payment["id"],
            "metadata": {"key": given["metadata[key]"]},
            "status": self.refund_status,
        }
        self.refunds.append(refund)
        return 200, refund


class _Lost(Response):
    """The connection closes in the middle of the response."""

    @override
    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        headers = [(b"content-length", b"1000")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": b"{"})


def _json(answer: tuple[int, dict], headers: dict[str, str] | None = None) -> Response:
    return JSONResponse(answer[1], answer[0], {"Request-Id": "req_1"} | (headers or {}))


def every(number: int, fault: str) -> Callable[[int], str]:
    """Inject a fault into every n-th request."""
    return lambda count: fault if count % number == 0 else ""


@contextmanager
def serving(provider: PaymentProvider, listener: socket.socket | None = None) -> Iterator[str]:
    """Serve in a thread; yields the URL."""
    listener = listener or socket.create_server(("127.0.0.1", 0))
    config = uvicorn.Config(provider.app, log_level="critical", lifespan="off")
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, args=([listener],))
    thread.start()
    try:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
    finally:
        server.should_exit = True
        thread.join()
        listener.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--port", type=int, default=4242)
    parser.add_argument("--fault", choices=FAULTS, help="of every tenth request, or see --every")
    parser.add_argument("--every", type=int, default=10)
    given = parser.parse_args()
    fault = every(given.every, given.fault) if given.fault else every(1, "")
    uvicorn.run(PaymentProvider(fault).app, host="127.0.0.1", port=given.port)


if __name__ == "__main__":
    main()
