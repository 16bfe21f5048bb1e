"""The shop with a fake payment provider: `raytx test simulation.shop_with_providers:app`."""

from __future__ import annotations

from urllib.parse import parse_qsl

import httpx2
from pydantic import SecretStr

from providers.payment_provider import SECRET_KEY, PaymentProvider
from raytx import App
from raytx.actors.shop.card_payment import CardPayment
from raytx.actors.shop.email_notification import EmailNotification, MailServer
from raytx.actors.shop.payment_intents import PaymentIntents
from raytx.actors.shop.with_providers import make_app
from raytx.testing import provider_books


class StrictProviders:
    """A provider for each simulated run, which enters its payments in the simulator's books."""

    def __init__(self) -> None:
        self._by_books: dict[object, PaymentProvider] = {}

    def __call__(self, request: httpx2.Request) -> httpx2.Response:
        books = provider_books()
        if books not in self._by_books:
            # The first run is that of the opening transactions, on which all others build
            self._by_books[books] = PaymentProvider(
                earlier=next(iter(self._by_books.values()), None)
            )
        provider, path = self._by_books[books], request.url.path.removeprefix("/v1/")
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


def shop_with(provider: object) -> App:
    return make_app(CardPayment(provider), EmailNotification(MailServer(SecretStr(""), "")))


def strict_shop() -> App:
    transport = httpx2.MockTransport(StrictProviders())
    return shop_with(PaymentIntents("https://cards", SecretStr(SECRET_KEY), transport))


app = strict_shop()
