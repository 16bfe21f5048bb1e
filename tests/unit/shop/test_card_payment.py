"""Card payments at a provider that behaves as it documents, and as networks do."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import nullcontext

import httpx2
import pytest
from pydantic import SecretStr

from providers.payment_provider import SECRET_KEY, PaymentProvider, serving
from raytx import Call, NotYet, Refused
from raytx.actors.runtime.provider import is_unreachable
from raytx.actors.shop.card_payment import CardPayment, CardRequest, PayBackRequest
from raytx.actors.shop.payment import Authorized
from raytx.actors.shop.payment_intents import KEYS_KEPT_MS, PaymentIntents
from raytx.orchestrator.core.ids import make_id
from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.rpc.http_connections import UnknownEffectError
from raytx.testing import ServiceBench

PENCE = 1_530
NOW_MS = time.time_ns() // 1_000_000
NO_FAULT = ""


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
    transaction = make_id(NOW_MS - age_ms, 9, 1, number)
    return Call(f"{transaction}-authorize", "", 1, transaction, "authorize")


def request_of(amount: int = PENCE, card: str = "tok_visa") -> CardRequest:
    return CardRequest(amount_minor=amount, currency="GBP", card_token=SecretStr(card))


async def test_money_is_held_then_captured_then_refunded(shop: Shop) -> None:
    held = await shop.prepare(call())
    assert (shop.provider.held_minor, shop.provider.captured_minor) == (PENCE, 0)
    # A refund now would release all that is held
    assert isinstance(await shop.pay_back(call(2), held.authorization, 30), NotYet)
    assert await shop.commit(call(), held) is None
    assert await shop.commit(call(), held) is None
    assert (shop.provider.held_minor, shop.provider.captured_minor) == (0, PENCE)
    for _ in range(2):
        assert (await shop.pay_back(call(2), held.authorization, 30)).amount_minor == 30
    assert shop.provider.refunded_minor == 30
    refused = await shop.pay_back(call(3), held.authorization, PENCE)
    assert refused.code == "PAYMENT_REFUSED"
    assert "charge_already_refunded" in refused.message


async def test_a_hold_is_released_once(shop: Shop) -> None:
    held = await shop.prepare(call())
    await shop.rollback(call(), held)
    await shop.rollback(call(), held)
    assert {p["status"] for p in shop.provider.payments.values()} == {"canceled"}
    refused = await shop.commit(call(), held)
    assert refused == Refused("PAYMENT_REFUSED", refused.message)


@pytest.mark.parametrize(
    ("amount", "card", "code", "words"),
    [
        (PENCE, "tok_chargeDeclined", "CARD_DECLINED", "Your card was declined."),
        (7, "tok_visa", "PAYMENT_REFUSED", "amount_too_small"),
        (PENCE, "ta_visa", "PAYMENT_REFUSED", "No such token"),
    ],
)
async def test_the_provider_says_no(shop: Shop, amount, card, code, words) -> None:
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
@pytest.mark.parametrize("request_number", [0, 1, 2])
async def test_a_prepare_without_an_answer_is_repeated_or_undone(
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
    elif request_number == 1:
        # The provider repeats the 500 for a day; no payment was confirmed without its id
        with pytest.raises(UnknownEffectError):
            await shop.rollback(call())
        return
    await shop.rollback(call())
    assert {p["status"] for p in shop.provider.payments.values()} == {"canceled"}


@pytest.mark.parametrize("fault", ["late", "twice"])
async def test_odd_answers_change_nothing(shop: Shop, fault: str) -> None:
    shop.faults = [fault] * 4
    assert await shop.commit(call(), await shop.prepare(call())) is None
    assert shop.provider.captured_minor == PENCE
    assert len(shop.provider.payments) == 1


async def test_a_confirmation_that_comes_after_the_cancel_holds_nothing(shop: Shop) -> None:
    await shop.rollback(call())
    refused = await shop.prepare(call())
    assert "canceled" in refused.message
    assert shop.provider.held_minor == 0


async def test_what_is_older_than_the_keys_is_searched(shop: Shop) -> None:
    old = call(age_ms=KEYS_KEPT_MS + 1)
    held = await shop.prepare(old)
    shop.provider.forget_keys()
    await shop.rollback(old)
    assert {p["status"] for p in shop.provider.payments.values()} == {"canceled"}
    paid = await shop.prepare(call(2))
    await shop.commit(call(2), paid)
    refund = call(3, age_ms=KEYS_KEPT_MS + 1)
    for _ in range(2):
        assert (await shop.pay_back(refund, paid.authorization, 40)).amount_minor == 40
        shop.provider.forget_keys()
    assert shop.provider.refunded_minor == 40
    assert held.authorization != paid.authorization


async def test_a_wrong_key_is_no_refusal(shop: Shop) -> None:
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
        ("https://pay.example.org", "s k", "must be one word"),
        ("https://pay.example.org", "sk\r\nHost: x", "must be one word"),
    ],
)
def test_wrong_settings_are_named(url: str, key: str, problem: str) -> None:
    with pytest.raises(DefiniteError, match=problem) as raised:
        CardPayment(PaymentIntents(url, SecretStr(key))).check_settings()
    assert raised.value.code == "E_CONFIG"


def test_a_return_is_claimed_from_the_payment_of_its_order() -> None:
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
    bench.state["payment/o"] |= {"claimed_minor": 70}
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
async def test_only_a_payment_that_cannot_exist_needs_no_cancel(status, error, is_undone) -> None:
    body = {"error": {"type": "invalid_request_error", **error}}
    transport = httpx2.MockTransport(lambda _: httpx2.Response(status, json=body))
    provider = PaymentIntents("https://cards", SecretStr("key"), transport)
    with nullcontext() if is_undone else pytest.raises(UnknownEffectError):
        await provider.cancel_unknown("held", 1_530, "GBP", is_old=False)
