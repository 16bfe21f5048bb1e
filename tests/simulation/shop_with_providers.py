"""The shop with a fake payment provider: `raytx test simulation.shop_with_providers:app`."""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import parse_qsl
from weakref import WeakKeyDictionary

import httpx2
from pydantic import SecretStr

from providers.payment_provider import SECRET_KEY, PaymentProvider
from raytx import App
from raytx.actors.shop.card_payment import CardPayment
from raytx.actors.shop.email_notification import EmailNotification, MailServer
from raytx.actors.shop.payment_intents import PaymentIntents
from raytx.actors.shop.with_providers import make_app
from raytx.testing import provider_books


def strict_providers() -> Callable[[httpx2.Request], httpx2.Response]:
    """Create a provider for each simulated run, which records its payments in the run's books.

    The providers are not attributes of the transport, because the contract check would mistake them
    for state kept by the service.
    """
    by_books: WeakKeyDictionary[object, PaymentProvider] = WeakKeyDictionary()
    # The first run executes the opening transactions, on which all later runs build.
    first: PaymentProvider | None = None

    def answer_request(request: httpx2.Request) -> httpx2.Response:
        nonlocal first
        books = provider_books()
        if books not in by_books:
            by_books[books] = PaymentProvider(earlier=first)
            first = first or by_books[books]
        provider = by_books[books]
        path = request.url.path.removeprefix("/v1/")
        asked = dict(parse_qsl((request.content or request.url.query).decode()))
        answer = provider.answer(request.method, path, asked, request.headers)
        entries = {
            "requires_capture": books.hold,
            "succeeded": books.capture,
            "canceled": books.release,
        }
        for name, payment in provider.payments.items():
            if (
                request.method == "POST"
                and name in path.split("/")
                and payment["status"] in entries
            ):
                entries[payment["status"]](name)
        return httpx2.Response(answer.status_code, headers=answer.raw_headers, content=answer.body)

    return answer_request


def shop_with(provider: object) -> App:
    return make_app(CardPayment(provider), EmailNotification(MailServer(SecretStr(""), "")))


def strict_shop() -> App:
    transport = httpx2.MockTransport(strict_providers())
    return shop_with(PaymentIntents("https://cards", SecretStr(SECRET_KEY), transport))


app = strict_shop()
