"""The shop with providers in the simulator: what its handlers do, whatever dies or gets lost."""

from __future__ import annotations

from urllib.parse import parse_qsl

import httpx2
import pytest
from pydantic import SecretStr

from providers.payment_provider import SECRET_KEY, PaymentProvider
from raytx import App
from raytx.actors.shop.card_payment import CardPayment
from raytx.actors.shop.email_notification import EmailNotification, MailServer
from raytx.actors.shop.payment_intents import PaymentIntents
from raytx.actors.shop.with_providers import make_app
from raytx.orchestrator.testing import Simulator, Workload, explore
from raytx.testing import check_app, given, provider_books


class Approving:
    """A payment provider that remembers nothing, for checks that use a key many times."""

    async def authorize(self, key: str, *_: object) -> str:
        return f"pi_{key}"

    async def capture(self, payment: str) -> None: ...

    async def cancel(self, payment: str) -> None: ...

    async def cancel_unknown(self, *_: object, is_old: bool) -> None: ...

    async def refund(self, *_: object, is_old: bool) -> None: ...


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


@pytest.fixture
def app() -> App:
    transport = httpx2.MockTransport(StrictProviders())
    return shop_with(PaymentIntents("https://cards", SecretStr(SECRET_KEY), transport))


@pytest.mark.parametrize("saga", ["place_order", "return_items"])
def test_no_schedule_leaves_money_held(app: App, saga: str) -> None:
    found = explore(Simulator(Workload(app, saga)), range(40))
    assert found.violation is None, found.violation
    assert min(found.committed, found.aborted) > 10


def test_a_payment_whose_answer_is_late_is_undone(app: App) -> None:
    order = app.saga("place_order").example(0)
    given(app).submitted("place_order", order, cancelled_ms=1_500).provider("cards", "late").expect(
        "ABORTED", "E_CANCELLED", authorize="ROLLED_BACK", reserve="ROLLED_BACK"
    )


def test_the_services_keep_the_contract() -> None:
    for report in check_app(shop_with(Approving()), services=["cards", "notification"], cases=20):
        assert report.ok, report
