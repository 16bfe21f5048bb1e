"""Realistic orders and returns, run through all four services and their audits."""

from __future__ import annotations

from contextlib import closing

import pytest

from raytx.actors.shop.shipping import Shipping
from raytx.admin.audit.auditor import audit
from raytx.testing.benches import ServiceBench
from unit.actors.shop.shop_in_process import ADDRESS, Shop


@pytest.fixture
def shop(tmp_path):
    with closing(Shop(tmp_path)) as opened:
        yield opened
        opened.close()
        report = audit(tmp_path, opened.app)
        assert (report.ok, report.open) == (True, 0), report.to_json()


def placed(shop, saga, data, key=None):
    outcome = shop.submit(key or f"{saga} {data}"[:200], saga, data)
    return outcome.code or outcome.status.name


def opened(shop, *skus, currency="GBP"):
    books = {
        "stock": [{"sku": sku, "quantity": 100} for sku in skus],
        "accounts": [{"account": f"buyer {currency}", "amount_minor": 10**7, "currency": currency}],
    }
    assert placed(shop, "open_books", books) == "COMMITTED"


def lines(*given):
    return [
        {"sku": sku, "quantity": quantity, "unit_price_minor": price}
        for sku, quantity, price in given
    ]


def order(number, *given, amount=None, currency="GBP", **more):
    due = sum(quantity * price for _, quantity, price in given)
    return {
        "order_id": number,
        "customer": f"buyer {currency}",
        "email": "b@example.org",
        "card_token": "tok_x",
        "address": ADDRESS,
        "lines": lines(*given),
        "amount_minor": int(due) if amount is None else amount,
        "currency": currency,
    } | more


def back(number, order_id, *given, amount=None, **more):
    due = sum(quantity * price for _, quantity, price in given)
    return {
        "return_id": number,
        "order_id": order_id,
        "customer": "buyer GBP",
        "lines": lines(*given),
        "amount_minor": due if amount is None else amount,
    } | more


@pytest.mark.parametrize(
    "name",
    [
        "WH/1000-XM5 (B)",
        "Größe 42, rot",
        "№ 5",
        "½ Zoll",
        "T-SHIRT_L+XL",
        "3.5mm*2m",
        "茶碗 12",
        'R&D "A"',
        "~test",
        "/",
    ],
)
def test_real_customer_names_are_accepted(shop, name):
    opened(shop, name)
    assert placed(shop, "place_order", order(name, (name, 1, 100))) == "COMMITTED"
    assert placed(shop, "return_items", back(name, name, (name, 1, 100))) == "COMMITTED"


@pytest.mark.parametrize(
    "phone",
    [
        "+1 (212) 555-0187 x204",
        "030/901820",
        "0041 44 668 18 00",
        "(02) 9374 4000",
        "+81-3-6384-9000",
        "110",
        "212.555.0187 ext 9",
        "",
    ],
)
def test_phone_numbers_are_accepted_as_people_write_them(shop, phone):
    opened(shop, "A")
    assert placed(shop, "place_order", order("o", ("A", 1, 100), phone=phone)) == "COMMITTED"


def test_a_parcel_has_the_whole_address():
    bench = ServiceBench(Shipping())
    address = ADDRESS | {"postcode": "YO1 7HH", "region": "Yorkshire"}
    bench.done(
        "t",
        "create",
        {"order_id": "o", "address": address, "warehouse": "main", "allocation": [["A", 1]]},
    )
    assert bench.state["shipment/o"]["address"] == [
        "A. Person",
        "High Street 1",
        "York",
        "Yorkshire",
        "YO1 7HH",
        "GB",
    ]


@pytest.mark.parametrize(
    "changes",
    [
        {"amount": 180},
        {"amount": 0},
        {"amount": 690, "shipping_minor": 490},
        {"currency": "JPY"},
        {"currency": "KWD"},
    ],
)
def test_real_amounts_and_currencies_are_accepted(shop, changes):
    opened(shop, "A", currency=changes.get("currency", "GBP"))
    assert placed(shop, "place_order", order("o", ("A", 2, 100), **changes)) == "COMMITTED"


@pytest.mark.parametrize(
    "given",
    [
        [("A", 2, 100), ("DELIVERY", 1, 250)],
        [("A", 2, 100), ("GIFT-CARD-7", 1, -50)],
        [("A", 300, 0.5)],
        [("A", 40, 2.25)],
        [("A", 2, 100), ("POSTAGE", 2, 99), ("-10%", 1, -20)],
    ],
)
def test_lines_may_be_fees_vouchers_and_parts_of_a_penny(shop, given):
    opened(shop, "A")
    opened(shop, "A", "B")
    opened(shop, "A", "C")
    assert placed(shop, "place_order", order("o", *given)) == "COMMITTED"
    whole = back(
        "r", "o", *given, amount=int(sum(quantity * price for _, quantity, price in given))
    )
    assert placed(shop, "return_items", whole) == "COMMITTED"


DONE = "COMMITTED"
TOO_MUCH = "REFUND_EXCEEDS"


@pytest.mark.parametrize(
    ("given", "amount", "returns"),
    [
        # Return a pen at the price of the bed, and then the bed itself.
        (
            [("BED", 1, 90_000), ("PEN", 3, 100)],
            90_300,
            [
                (("PEN", 1, 90_000), None, TOO_MUCH),
                (("BED", 1, 90_000), None, DONE),
                (("PEN", 1, 101), None, TOO_MUCH),
            ],
        ),
        # Several returns of the same line add up.
        (
            [("BED", 1, 90_000), ("PEN", 3, 100)],
            90_300,
            [
                (("PEN", 1, 100), None, DONE),
                (("PEN", 1, 101), None, TOO_MUCH),
                (("PEN", 2, 100), None, DONE),
            ],
        ),
        # The order had a 10 % discount.
        (
            [("PEN", 3, 100)],
            270,
            [
                (("PEN", 1, 100), None, TOO_MUCH),
                (("PEN", 1, 90), None, DONE),
                (("PEN", 2, 100), 180, DONE),
            ],
        ),
        (
            [("BED", 1, 1_000), ("PEN", 1, 1_000), ("V", 1, -500)],
            1_500,
            [
                (("BED", 1, 1_000), None, TOO_MUCH),
                (("BED", 1, 750), None, DONE),
                (("PEN", 1, 750), None, DONE),
            ],
        ),
        # One SKU was sold at two prices.
        (
            [("PEN", 1, 300), ("PEN", 1, 100)],
            400,
            [
                (("PEN", 1, 300), None, DONE),
                (("PEN", 1, 101), None, TOO_MUCH),
                (("PEN", 1, 100), None, DONE),
            ],
        ),
        (
            [("PEN", 1, 300), ("POSTAGE", 1, 400)],
            700,
            [
                (("POSTAGE", 1, 401), None, TOO_MUCH),
                (("POSTAGE", 1, 400), None, DONE),
                (("PEN", 1, 301), None, TOO_MUCH),
            ],
        ),
    ],
)
def test_a_return_refunds_at_most_the_price_of_its_line(shop, given, amount, returns):
    opened(shop, "BED", "PEN")
    assert placed(shop, "place_order", order("o", *given, amount=amount)) == "COMMITTED"
    for number, (line, refund, expected) in enumerate(returns):
        assert (
            placed(shop, "return_items", back(f"r{number}", "o", line, amount=refund)) == expected
        ), (number, line)


def test_a_refund_may_have_no_goods_and_damaged_goods_are_not_restocked(shop):
    opened(shop, "PEN")
    assert placed(shop, "place_order", order("o", ("PEN", 3, 100))) == "COMMITTED"
    assert placed(shop, "return_items", back("r1", "o", amount=50)) == "COMMITTED"
    assert (
        placed(shop, "return_items", back("r2", "o", ("PEN", 2, 100), restock=False)) == "COMMITTED"
    )
    assert placed(shop, "return_items", back("r3", "o", ("PEN", 2, 10))) == "RETURN_EXCEEDS"
    # Only 50 remain refundable.
    assert placed(shop, "return_items", back("r4", "o", ("PEN", 1, 100))) == "REFUND_EXCEEDS"
    assert placed(shop, "return_items", back("r5", "o", ("PEN", 1, 50))) == "COMMITTED"
