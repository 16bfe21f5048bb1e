"""The manual's instant_cards.py leaves a strict provider with the charges of committed orders."""

import asyncio
import types

import pytest

from manual import EXAMPLES
from raytx import Abort, App, Call, Flow, Tx
from raytx.testing import given, provider_books

SOURCE = EXAMPLES["instant_cards"]


class StrictProvider:
    """Limits the length of keys, rejects a known key with another request, and loses answers."""

    def __init__(self, lost):
        self.lost = dict(lost)
        self.charges = {}
        self.answers = {}
        self.rejections = []

    async def charge(self, idempotency_key, **request):
        return await self._serve(self._charge, idempotency_key, request)

    async def refund(self, idempotency_key, **request):
        return await self._serve(self._refund, idempotency_key, request)

    def refunds(self):
        return [answer["status"] for sent, answer in self.answers.values() if "card" not in sent]

    async def _serve(self, apply, key, request):
        await asyncio.sleep(0)
        if max(len(key), len(request["reference"])) > 38:
            self._reject("too long")
        if key not in self.answers:
            self.answers[key] = request, apply(key, **request)
        first, answer = self.answers[key]
        if first != request:
            self._reject("another request")
        kind = apply.__name__[1:]
        if self.lost.get(kind):
            self.lost[kind] -= 1
            raise ConnectionError
        return answer

    def _reject(self, why):
        self.rejections.append(why)
        raise ValueError(why)

    def _charge(self, key, reference, card, **_):
        if card == "declined":
            return {"status": "declined"}
        self.charges[key] = {"reference": reference, "status": "paid"}
        provider_books().hold(reference, key)
        provider_books().capture(reference)
        return {"status": "paid", "id": key}

    def _refund(self, key, reference):
        charge = next((one for one in self.charges.values() if one["reference"] == reference), None)
        if charge is None or charge["status"] == "refunded":
            return {"status": "already_refunded" if charge else "not_found"}
        charge["status"] = "refunded"
        provider_books().release(reference, key)
        return {"status": "refunded"}


def load(source):
    page = types.ModuleType("instant_cards")
    exec(source, vars(page))
    return page


def order(provider, *, card="visa", aborts=False, **options):
    page = load(SOURCE)
    cards = page.InstantCards(provider)

    async def pay_twice(tx: Tx, charge: page.Charge) -> None:
        for _ in range(2):
            await tx.step(cards.prepare_charge, charge)
        if aborts:
            raise Abort("SOLD_OUT")

    flow = Flow(name="pay", input=page.Charge, run=pay_twice, services=[cards])
    app = App(services=[cards], flows=[flow])
    return given(app).submitted("pay", {"card": card, "amount_minor": 500}, **options)


def states(provider):
    assert provider.rejections == []
    return [charge["status"] for charge in provider.charges.values()]


def test_a_charge_whose_answers_are_lost_is_made_once():
    provider = StrictProvider({"charge": 2})
    order(provider).expect("COMMITTED")
    assert states(provider) == ["paid", "paid"]
    assert provider.refunds() == []


def test_a_declined_card_gets_no_refund():
    provider = StrictProvider({})
    order(provider, card="declined").expect("ABORTED", "DECLINED")
    assert states(provider) == []
    assert provider.refunds() == []


def test_the_refund_of_an_answered_charge_keeps_its_key():
    provider = StrictProvider({"refund": 2})
    order(provider, aborts=True).expect("ABORTED", "SOLD_OUT", charge="ROLLED_BACK")
    assert states(provider) == provider.refunds() == ["refunded", "refunded"]


def test_each_refund_of_an_unanswered_charge_has_a_new_key():
    provider = StrictProvider({"charge": 999, "refund": 1})
    order(provider, cancelled_ms=500).expect("ABORTED", "E_CANCELLED", charge="ROLLED_BACK")
    assert states(provider) == ["refunded"]
    assert provider.refunds() == ["refunded", "already_refunded", "already_refunded"]


@pytest.mark.parametrize(("fault", "last"), [("late", "refunded"), ("never", "not_found")])
def test_a_charge_may_arrive_after_its_first_refund_or_never(fault, last):
    provider = StrictProvider({})
    scenario = order(provider, cancelled_ms=500).provider("cards", fault, after_ms=5_000)
    scenario.expect("ABORTED", "E_CANCELLED", charge="ROLLED_BACK")
    assert "paid" not in states(provider)
    assert provider.refunds() == ["not_found", last]


async def test_an_answered_charge_that_is_not_found_is_an_error():
    page = load(SOURCE)
    call = Call("key", "request", attempt=1, transaction="t", step="charge")
    cards = page.InstantCards(StrictProvider({}))
    with pytest.raises(RuntimeError, match="not_found"):
        await cards.rollback_charge(call, page.Payment(id="1"))


@pytest.mark.parametrize(
    ("right", "wrong", "rejection"),
    [
        ("sha256(key.encode()).hexdigest()[:38]", "key", "too long"),
        ("sha256(key.encode()).hexdigest()[:38]", "key[:38]", "another request"),
        ("description=call.reference", "description=call.attempt", "another request"),
    ],
)
async def test_the_provider_rejects_the_mistakes_that_the_page_names(right, wrong, rejection):
    page = load(SOURCE.replace(right, wrong))
    key = f"{'0' * 32}-charge"
    cards = page.InstantCards(StrictProvider({}))
    charge = page.Charge(card="visa", amount_minor=5)

    async def charge_twice_and_refund():
        for attempt in (1, 2):
            await cards.prepare_charge(Call(key, f"{key}-prepare", attempt, "t", "charge"), charge)
        await cards.rollback_charge(
            Call(key, f"{key}-rollback", attempt=1, transaction="t", step="charge"), None
        )

    with pytest.raises(ValueError, match=rejection):
        await charge_twice_and_refund()
