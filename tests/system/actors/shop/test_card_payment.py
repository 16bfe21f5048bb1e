"""Card payments at a provider that follows its documentation, over an unreliable network."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext

import httpx2
import pytest
from pydantic import SecretStr

from providers.payment_provider import SECRET_KEY, VERSIONS, PaymentProvider, serving
from raytx import Call, NotYet, Refused
from raytx.actors.runtime.providers.call_errors import is_unreachable
from raytx.actors.shop import payment_intents
from raytx.actors.shop.card_payment import CardPayment, CardRequest, PayBackRequest
from raytx.actors.shop.payment import Authorized
from raytx.actors.shop.payment_intents import KEYS_KEPT_MS, PaymentIntents
from raytx.errors import DefiniteError
from raytx.rpc.http_connections import UnknownEffectError
from raytx.testing import ServiceBench
from raytx.wire.ids import make_id

PENCE = 1_530
NOW_MS = time.time_ns() // 1_000_000
NO_FAULT = ""
# The requests of a prepare, in their order.
CREATE_CARD, CREATE_PAYMENT, CONFIRM = range(3)
# The length of the pages that the service asks for.
PAGE_SIZE = 100


class Shop:
    """The payment service and its provider, whose next answers have the faults in `faults`."""

    def __init__(self) -> None:
        self.faults: list[str] = []
        self.provider = PaymentProvider(lambda _: self.faults.pop(0) if self.faults else NO_FAULT)
        self.service: CardPayment

    async def prepare(self, call: Call, amount: int = PENCE, card: str = "tok_visa"):
        return await self.service.prepare_authorize(call, request_of(amount, card))

    async def commit(self, call: Call, authorized: Authorized):
        return await self.service.commit_authorize(call, request_of(), authorized)

    async def rollback(self, call: Call, authorized: Authorized | None = None) -> None:
        await self.service.rollback_authorize(call, request_of(), authorized)

    async def pay_back(self, call: Call, payment: str, amount: int):
        request = PayBackRequest(authorization=payment, amount_minor=amount)
        return await self.service.perform_pay_back(call, request)


@pytest.fixture
def shop() -> Iterator[Shop]:
    made = Shop()
    with serving(made.provider) as url:
        made.service = CardPayment(PaymentIntents(url, SecretStr(SECRET_KEY)))
        made.service.check_settings()
        yield made


def call(number: int = 1, age_ms: int = 0) -> Call:
    transaction = make_id(NOW_MS - age_ms, partition=9, epoch=1, counter=number)
    return Call(
        f"{transaction}-authorize",
        idempotency_key="",
        attempt=1,
        transaction=transaction,
        step="authorize",
    )


def request_of(amount: int = PENCE, card: str = "tok_visa") -> CardRequest:
    return CardRequest(amount_minor=amount, currency="GBP", card_token=SecretStr(card))


async def test_money_is_held_then_captured_then_refunded(shop: Shop) -> None:
    held = await shop.prepare(call())
    assert shop.provider.held_minor == PENCE
    assert shop.provider.captured_minor == 0
    # A refund at this point would release the whole hold.
    assert isinstance(await shop.pay_back(call(2), held.authorization, 30), NotYet)
    assert await shop.commit(call(), held) is None
    assert await shop.commit(call(), held) is None
    assert shop.provider.held_minor == 0
    assert shop.provider.captured_minor == PENCE
    for _ in range(2):
        assert (await shop.pay_back(call(2), held.authorization, 30)).amount_minor == 30
    assert shop.provider.refunded_minor == 30
    refused = await shop.pay_back(call(3), held.authorization, PENCE)
    assert refused.code == "PAYMENT_REFUSED"
    assert "charge_already_refunded" in refused.message


@pytest.mark.parametrize("fault", [NO_FAULT, "late"])
async def test_simultaneous_calls_with_one_key_move_money_once(shop: Shop, fault: str) -> None:
    async def twice(handler: Callable[[], Awaitable[object]]) -> object:
        """Make two calls and return their one answer; a call whose key is in use must raise."""
        answers = await asyncio.gather(handler(), handler(), return_exceptions=True)
        known = [answer for answer in answers if not isinstance(answer, UnknownEffectError)]
        answer = await handler()
        assert known == [answer] * len(known)
        return answer

    shop.provider.fault = lambda _: fault
    held = await twice(lambda: shop.prepare(call()))
    assert len(shop.provider.payments) == 1
    assert shop.provider.held_minor == PENCE
    assert await twice(lambda: shop.commit(call(), held)) is None
    assert (await twice(lambda: shop.pay_back(call(2), held.authorization, 30))).amount_minor == 30
    assert shop.provider.captured_minor == PENCE
    assert shop.provider.refunded_minor == 30
    dropped = await shop.prepare(call(3))
    assert await twice(lambda: shop.rollback(call(3), dropped)) is None
    assert shop.provider.held_minor == 0


async def test_a_hold_is_released_once(shop: Shop) -> None:
    held = await shop.prepare(call())
    await shop.rollback(call(), held)
    await shop.rollback(call(), held)
    assert {p["status"] for p in shop.provider.payments.values()} == {"canceled"}
    refused = await shop.commit(call(), held)
    assert isinstance(refused, Refused)
    assert refused.code == "PAYMENT_REFUSED"


@pytest.mark.parametrize(
    ("amount", "card", "code", "words"),
    [
        (PENCE, "tok_chargeDeclined", "CARD_DECLINED", "Your card was declined."),
        (7, "tok_visa", "PAYMENT_REFUSED", "amount_too_small"),
        (PENCE, "ta_visa", "PAYMENT_REFUSED", "No such token"),
    ],
)
async def test_a_declined_card_is_refused(shop: Shop, amount, card, code, words) -> None:
    refused = await shop.prepare(call(), amount, card)
    assert refused.code == code
    assert words in refused.message
    assert shop.provider.held_minor == 0


async def test_an_order_that_costs_nothing_needs_no_provider(shop: Shop) -> None:
    free = await shop.prepare(call(), 0)
    assert await shop.commit(call(), free) is None
    await shop.service.rollback_authorize(call(), request_of(0), None)
    assert (await shop.pay_back(call(), free.authorization, 0)).amount_minor == 0
    assert shop.provider.requests == []


@pytest.mark.parametrize("fault", ["lost", "html", "500", "busy"])
@pytest.mark.parametrize("request_number", [CREATE_CARD, CREATE_PAYMENT, CONFIRM])
async def test_an_unanswered_prepare_is_retried_or_undone(
    shop: Shop, fault: str, request_number: int
) -> None:
    shop.faults = [NO_FAULT] * request_number + [fault]
    with pytest.raises(UnknownEffectError) as raised:
        await shop.prepare(call())
    assert is_unreachable(raised.value) == (fault != "busy")
    assert SECRET_KEY not in str(raised.value)
    if fault != "500":
        held = await shop.prepare(call())
        assert shop.provider.held_minor == PENCE
        assert len(shop.provider.payments) == 1
        assert held.authorization in shop.provider.payments
    await shop.rollback(call())
    # If a payment's creation has a stored 500 response, no request can learn its id.
    is_id_unknown = fault == "500" and request_number == CREATE_PAYMENT
    left = "requires_payment_method" if is_id_unknown else "canceled"
    assert {p["status"] for p in shop.provider.payments.values()} == {left}


async def test_a_payment_is_never_confirmed_if_the_provider_replays_a_500(shop: Shop) -> None:
    shop.faults = ["500"]
    with pytest.raises(UnknownEffectError, match=r"answered 500$"):
        await shop.rollback(call())
    await shop.rollback(call())
    with pytest.raises(UnknownEffectError, match=r"500 \(stored with the idempotency key\)"):
        await shop.prepare(call())
    assert shop.provider.held_minor == 0


async def test_a_rollback_continues_after_a_500_that_the_provider_does_not_store(
    shop: Shop,
) -> None:
    await shop.prepare(call())
    shop.faults = ["down"]
    shop.provider.search_lags = True
    with pytest.raises(UnknownEffectError, match="answered 500"):
        await shop.rollback(call())
    await shop.rollback(call())
    assert shop.provider.held_minor == 0


async def test_without_the_providers_headers_a_search_finds_the_payment() -> None:
    paths = []

    def gateway(request: httpx2.Request) -> httpx2.Response:
        paths.append(request.url.path.removeprefix("/v1/payment_intents"))
        if not paths[-1]:
            return httpx2.Response(500, json={"error": {"type": "api_error"}})
        payment = {"id": "pi_1", "status": "canceled"}
        return httpx2.Response(200, json={"data": [payment]} if request.url.query else payment)

    provider = PaymentIntents("https://cards", SecretStr("key"), httpx2.MockTransport(gateway))
    await provider.cancel_unknown("held", PENCE, "GBP", is_old=False)
    assert paths == ["", "/search", "/pi_1/cancel"]


async def test_the_providers_retry_delay_is_honoured(shop: Shop) -> None:
    shop.faults = ["busy"]
    with pytest.raises(UnknownEffectError) as raised:
        await shop.prepare(call())
    assert raised.value.retry_after_ms == 2_000


async def paid(shop: Shop) -> str:
    held = await shop.prepare(call())
    await shop.commit(call(), held)
    return held.authorization


@pytest.mark.parametrize("age_ms", [0, KEYS_KEPT_MS + 1])
@pytest.mark.parametrize("first", ["pending", "requires_action"])
@pytest.mark.parametrize("last", ["succeeded", "failed", "canceled"])
async def test_a_refund_counts_once_it_has_succeeded(shop: Shop, age_ms, first, last) -> None:
    payment = await paid(shop)
    refund = call(2, age_ms)
    shop.provider.refund_status = first
    waiting = await shop.pay_back(refund, payment, 30)
    assert isinstance(waiting, NotYet)
    assert waiting.retry_after_ms == 60_000
    shop.provider.refunds[0] |= {"status": last, "failure_reason": "lost_or_stolen_card"}
    found = await shop.pay_back(refund, payment, 30)
    if last == "succeeded":
        assert found.amount_minor == 30
    else:
        assert found.code == "PAYMENT_REFUSED"
        assert f"has status {last} (lost_or_stolen_card)" in found.message
    assert len(shop.provider.refunds) == 1


async def test_a_refund_with_an_unknown_status_is_not_paid(shop: Shop) -> None:
    shop.provider.refund_status = "reviewed"
    with pytest.raises(UnknownEffectError, match="unknown status 'reviewed'"):
        await shop.pay_back(call(2), await paid(shop), 30)


async def test_a_refund_that_succeeded_despite_a_500_is_found_on_retry(shop: Shop) -> None:
    payment = await paid(shop)
    shop.faults = [NO_FAULT, "500"]
    with pytest.raises(UnknownEffectError):
        await shop.pay_back(call(2), payment, 30)
    assert (await shop.pay_back(call(2), payment, 30)).amount_minor == 30
    assert shop.provider.refunded_minor == 30


async def test_lists_and_searches_are_read_to_their_last_page(shop: Shop) -> None:
    provider = shop.provider
    old = call(2, KEYS_KEPT_MS + 1)
    payment = await paid(shop)
    await shop.pay_back(old, payment, 30)
    held = provider.payments[(await shop.prepare(old)).authorization]
    for number in range(1_000, 1_000 + PAGE_SIZE):
        provider.refunds.append(provider.refunds[0] | {"id": f"re_{number}", "amount": 1})
        provider.refunds[-1]["metadata"] = {}
        provider.payments[f"pi_{number}"] = held | {"id": f"pi_{number}", "status": "canceled"}
    provider.forget_keys()
    await shop.pay_back(old, payment, 30)
    await shop.rollback(old)
    assert provider.refunded_minor == 30 + PAGE_SIZE
    assert provider.held_minor == 0


async def test_a_payment_would_be_refused_under_the_accounts_default_api_version(
    shop: Shop, monkeypatch
) -> None:
    monkeypatch.setattr(payment_intents, "API_VERSION", VERSIONS[-1])
    assert "payment_method_types_no_longer_supported" in (await shop.prepare(call())).message


@pytest.mark.parametrize("fault", ["late", "twice"])
async def test_unexpected_answers_change_nothing(shop: Shop, fault: str) -> None:
    shop.faults = [fault] * 4
    assert await shop.commit(call(), await shop.prepare(call())) is None
    assert shop.provider.captured_minor == PENCE
    assert len(shop.provider.payments) == 1


async def test_a_confirmation_that_comes_after_the_cancel_holds_nothing(shop: Shop) -> None:
    await shop.rollback(call())
    refused = await shop.prepare(call())
    assert "canceled" in refused.message
    assert shop.provider.held_minor == 0


async def test_a_payment_is_found_by_search_after_its_idempotency_key_has_expired(
    shop: Shop,
) -> None:
    old = call(age_ms=KEYS_KEPT_MS + 1)
    held = await shop.prepare(old)
    shop.provider.forget_keys()
    await shop.rollback(old)
    assert {p["status"] for p in shop.provider.payments.values()} == {"canceled"}
    other = await shop.prepare(call(2))
    await shop.commit(call(2), other)
    refund = call(3, age_ms=KEYS_KEPT_MS + 1)
    for _ in range(2):
        assert (await shop.pay_back(refund, other.authorization, 40)).amount_minor == 40
        shop.provider.forget_keys()
    assert shop.provider.refunded_minor == 40
    assert held.authorization != other.authorization


async def test_a_wrong_api_key_is_an_error_and_not_a_refusal(shop: Shop) -> None:
    wrong = PaymentIntents(shop.service.provider._url, SecretStr("sk_other"))
    with pytest.raises(UnknownEffectError, match="401: check RAYTX_PAYMENT_SECRET") as raised:
        await wrong.authorize("key", PENCE, "GBP", SecretStr("tok_visa"))
    assert "sk_other" not in repr(raised.value)


@pytest.mark.parametrize(
    ("url", "key", "problem"),
    [
        ("", "sk", "set RAYTX_PAYMENT_URL"),
        ("http://pay.example.org", "sk", "must begin with https://"),
        ("https://user:word@pay.example.org", "sk", "without a password"),
        ("https://[", "sk", "must begin with https://"),
        ("https://pay.example.org", "", "set RAYTX_PAYMENT_SECRET"),
        ("https://pay.example.org", "s k", "must be a single word"),
        ("https://pay.example.org", "sk\r\nHost: x", "must be a single word"),
    ],
)
def test_invalid_settings_are_named_in_the_error(url: str, key: str, problem: str) -> None:
    with pytest.raises(DefiniteError, match=problem) as raised:
        CardPayment(PaymentIntents(url, SecretStr(key))).check_settings()
    assert raised.value.code == "E_CONFIG"


def test_a_refund_is_taken_from_the_payment_of_its_order() -> None:
    bench = ServiceBench(CardPayment(PaymentIntents("", SecretStr(""))))
    payment = {"order_id": "o", "account": "ann", "amount_minor": 100, "currency": "GBP"}
    refund = {"order_id": "o", "return_id": "r", "account": "ann", "amount_minor": 60}
    assert bench.prepare("t0", "refund", refund).code == "UNKNOWN_PAYMENT"
    bench.prepare("t1", "record", payment | {"authorization": "pi_1"})
    assert isinstance(bench.prepare("t2", "refund", refund), NotYet)
    again = bench.prepare("t3", "record", payment | {"authorization": "pi_2"})
    assert again.code == "DUPLICATE_PAYMENT"
    bench.commit("t1", "record")
    assert bench.done("t4", "refund", refund).authorization == "pi_1"
    more = bench.prepare("t5", "refund", refund | {"return_id": "r2"})
    assert more.code == "REFUND_EXCEEDS"
    bench.prepare("t6", "refund", refund | {"return_id": "r3", "amount_minor": 40})
    bench.rollback("t6", "refund")
    audit = bench.audit()
    assert audit.violations == []
    assert audit.totals == {"captured_minor": 100, "refunded_minor": 60, "held_minor": 0}
    del bench.state["payment/o"]
    assert "account ann: captured" in bench.audit().violations[0]


@pytest.mark.parametrize(
    ("status", "error", "is_undone"),
    [
        (404, {}, False),
        (400, {"code": "rate_limit"}, False),
        (400, {"code": "amount_too_small"}, True),
        (400, {"param": "currency"}, True),
    ],
)
async def test_the_cancel_is_skipped_only_if_the_payment_cannot_exist(
    status, error, is_undone
) -> None:
    body = {"error": {"type": "invalid_request_error", **error}}
    transport = httpx2.MockTransport(lambda _: httpx2.Response(status, json=body))
    provider = PaymentIntents("https://cards", SecretStr("key"), transport)
    with nullcontext() if is_undone else pytest.raises(UnknownEffectError):
        await provider.cancel_unknown("held", 1_530, "GBP", is_old=False)
