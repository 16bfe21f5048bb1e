"""The flows and services of the released manual have the results that its pages state."""

from datetime import timedelta
from itertools import product

import pytest

from marketplace_example import order
from raytx import Abort, App, Flow, connect
from raytx.testing import ServiceBench, given

YES = {"approved": True}


def payment(owner, amount_minor):
    return {"owner": owner, "amount_minor": amount_minor}


def test_the_saga_pays_and_sends_its_receipt(load):
    ended = given(load("payments").app).submitted("pay", payment("ann", 30)).expect("COMMITTED")
    assert ended.stored("wallets") == {"ann": 970}
    assert ended.stored("receipts") == {"ann": [30]}


def test_a_refused_booking_falls_back_to_the_other_airline(load):
    scenario = given(load("flexible").app).refused_at("book", "E_TOO_LITTLE")
    ended = scenario.submitted("home", {"flight": "7", "traveller": "ada"}).expect("COMMITTED")
    assert ended.stored("south") == {}
    assert ended.stored("north") == {"7": ["ada"]}


def test_a_statement_has_pages_of_ten_entries(load):
    bench = ServiceBench(load("statements").Statements())
    texts = [f"entry {number}" for number in range(12)]
    for text in texts:
        bench.done(text, "post", {"owner": "ann", "text": text})
    first = bench.query("page", {"owner": "ann"})
    assert first.texts == texts[:10]
    assert bench.query("page", {"owner": "ann", "after": first.last}).texts == texts[10:]


def test_an_instant_charge_is_refunded_if_its_order_aborts(load):
    calls = []

    class Provider:
        async def charge(self, **request):
            calls.append(("paid", request["reference"]))
            return {"status": "paid", "id": "1"}

        async def refund(self, **request):
            calls.append(("refunded", request["reference"]))
            return {"status": "refunded"}

    async def pay(tx, charge):
        await tx.step(cards.prepare_charge, charge)
        raise Abort("SOLD_OUT")

    page = load("instant_cards")
    cards = page.InstantCards(Provider())
    flow = Flow(name="pay", input=page.Charge, run=pay, services=[cards])
    with connect("data", app=App(flows=[flow]), in_process=True) as client:
        handle = client.submit(flow, {"card": "visa", "amount_minor": 5})
        assert handle.applied().answer().code == "SOLD_OUT"
    reference = calls[0][1]
    assert calls == [("paid", reference), ("refunded", reference)]


def test_a_basket_holds_what_is_added(load):
    with connect("data", app="theatre_app:app", in_process=True) as client:
        client.submit("add_seats", {"show": "gala", "seats": 1, "reason": ""}).outcome()
        basket = client.submit("basket", {"customer": "ann"}, key="basket")
        basket.waiting().answer()
        client.signal("added", "gala", key="basket", item="1").answer()
        assert list(basket.waiting().answer().results) == ["take"]
        rival = client.submit("booking", {"customer": "bob", "show": "gala"})
        assert rival.outcome().code == "E_TOO_LITTLE"
        client.signal("confirmed", None, key="basket").answer()
        assert basket.outcome().value == ["gala"]


def test_the_waiting_list_offers_a_seat_to_each_customer_in_turn(load):
    seat = {"show": "gala", "seats": 1, "reason": ""}
    scenario = given(load("theatre_app").app).submitted("add_seats", seat)
    story = [("booking", "ann"), ("join", "bob"), ("join", "eve"), ("give_back", "ann")]
    for minutes, (flow, who) in enumerate(story, 1):
        ticket = {"customer": who, "show": "gala"}
        after = timedelta(minutes=minutes)
        scenario = scenario.submitted(flow, ticket, key=flow + who, after=after)
    for key, seconds in (("bookingann", 90), ("queue/gala/00000002", 3 * 3_600)):
        scenario = scenario.signalled("confirmed", None, key=key, after=timedelta(seconds=seconds))
    assert scenario.run().stored("theatre")["tickets/eve/gala"] == 1


@pytest.mark.parametrize(("country", "tracking"), [("GB", "courier-GB"), ("IE", "post-IE")])
def test_the_marketplace_delivers_a_reviewed_order(load, country, tracking):
    market = load("marketplace")
    large = order(price_minor=60_000, country=country)
    scenario = given(market.app).submitted(market.checkout, large)
    ended = scenario.signalled(market.review, YES).expect("COMMITTED")
    assert ended.value().tracking == tracking
    assert ended.stored("cards") == {"plain": 120_000}
    assert scenario.expect("ABORTED", "E_WAIT_TIMEOUT").stored("stock") == {}


def test_accounts_keep_their_balances_when_they_are_divided(load):
    recipe = load("divided_accounts")
    owners = [f"owner {number}" for number in range(4)]
    for counts, flows, amount in (([1], ["register"], 100), ([1, 2], ["pay", "move", "pay"], 1)):
        with connect("data", app=recipe.make_app(*counts), in_process=True) as client:
            for flow, owner in product(flows, owners):
                handle = client.submit(flow, {"owner": owner, "amount": amount})
                assert handle.applied().answer().committed
            balances = {recipe.balance(client, owner, counts[-1]) for owner in owners}
    assert balances == {98}
