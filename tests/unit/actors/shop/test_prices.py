"""What each line costs after discounts, vouchers and fees, and what can be refunded for it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raytx.actors.models import amount_text
from raytx.actors.shop import OrderLine
from raytx.actors.shop.prices import divide_amount, highest_cost, line_cost


def lines(*given_):
    return [
        OrderLine(sku=sku, quantity=quantity, unit_price_minor=price)
        for sku, quantity, price in given_
    ]


@pytest.mark.parametrize(
    ("quantity", "price", "minor"),
    [
        (3, 999, 2997),
        (100, 12.5, 1250),
        (3, 12.5, 38),
        (1000, 0.1, 100),
        (7, 0.35, 2),
        (1, -300, -300),
        (2, 0, 0),
    ],
)
def test_a_line_costs_whole_minor_units(quantity, price, minor):
    assert line_cost(lines(("A", quantity, price))[0]) == minor


@pytest.mark.parametrize(
    ("given_", "amount", "fees", "minor", "fees_paid"),
    [
        ([("A", 2, 100), ("B", 1, 50)], 250, 0, [200, 50], 0),
        # A 10 % discount on the whole order.
        ([("A", 2, 100), ("B", 1, 50)], 225, 0, [180, 45], 0),
        ([("A", 3, 999), ("SPRING", 1, -300)], 2697, 0, [2697], 0),
        ([("A", 1, 1000), ("POSTAGE", 1, 495)], 1495, 0, [1000], 495),
        ([("A", 1, 1000), ("OFF", 1, -100)], 1395, 495, [900], 495),
        ([("A", 1, 100), ("B", 1, 100), ("C", 1, 100)], 100, 0, [33, 33, 34], 0),
        ([("A", 1, 0)], 0, 0, [0], 0),
        ([("A", 1, 1000)], 0, 495, [0], 0),
    ],
)
def test_a_discount_reduces_the_price_of_the_goods(given_, amount, fees, minor, fees_paid):
    costs = divide_amount(lines(*given_), amount, fees)
    assert costs.minor == minor
    assert costs.fees_minor == fees_paid


@given(
    st.lists(st.tuples(st.integers(1, 9), st.integers(0, 999)), min_size=1, max_size=9),
    st.integers(0, 9_000),
    st.data(),
)
def test_nothing_is_lost_in_rounding(goods, fees, data):
    ordered = lines(*(("A", quantity, price) for quantity, price in goods))
    price = sum(map(line_cost, ordered))
    amount = data.draw(st.integers(0, price + fees))
    costs = divide_amount(ordered, amount, fees)
    assert sum(costs.minor) + costs.fees_minor == amount
    assert all(
        0 <= cost <= line_cost(line) for cost, line in zip(costs.minor, ordered, strict=True)
    )


@pytest.mark.parametrize(
    ("sold", "units", "minor"),
    [
        ([[3, 300]], 1, 100),
        ([[3, 100]], 1, 34),
        ([[3, 100]], 3, 100),
        ([[1, 100], [2, 600]], 1, 300),
        ([[1, 100], [2, 600]], 3, 700),
        ([], 1, 0),
        ([[2, 0]], 2, 0),
    ],
)
def test_the_most_expensive_units_are_returned_first(sold, units, minor):
    assert highest_cost(sold, units) == minor


@pytest.mark.parametrize(
    ("minor", "currency", "text"),
    [
        (1530, "GBP", "15.30 GBP"),
        (5, "EUR", "0.05 EUR"),
        (1530, "JPY", "1530 JPY"),
        (1530, "KWD", "1.530 KWD"),
        (9, "BHD", "0.009 BHD"),
        (0, "KRW", "0 KRW"),
        (100_000, "ISK", "100000 ISK"),
    ],
)
def test_an_amount_has_the_decimals_of_its_currency(minor, currency, text):
    assert amount_text(minor, currency) == text
