"""Whatever has happened to a payment, its rows in an export give the true state or "unclear"."""

import random

import pytest

from property.export_layouts import LAYOUTS, OrderHistory
from raytx.admin.data import payment_export
from raytx.admin.data.payment_export import ExportFile, read_export
from raytx.admin.data.payment_rows import PaymentState

SEEDS = range(5)
ORDERS = 100
PLAIN = ["Stripe's payments", "Stripe's balance", "Adyen's accounting", "PayPal"]


def random_history(rng: random.Random) -> OrderHistory:
    cents = rng.randrange(2, 100_000, 2)
    part = rng.randrange(1, cents)
    order = OrderHistory(f"{rng.getrandbits(128):032x}-charge", cents, is_recent=rng.random() < 0.3)
    fates = [
        {},
        {"is_declined": True},
        {"is_charged_back": True},
        *({"refunds": one} for one in [(cents,), (part,), (part, cents - part), (cents // 2,) * 2]),
    ]
    return order._replace(is_cut=rng.random() < 0.2, **rng.choice(fates))


def states_of(tmp_path, layout, orders, *, has_amounts=True):
    path = tmp_path / "export.csv"
    form = LAYOUTS[layout].write(path, orders, has_amounts=has_amounts)
    return {
        one.reference: one.state for one in read_export([ExportFile("cards", path)], form).payments
    }


def misread(tmp_path, layout, seed, *, has_amounts=True):
    rng = random.Random(seed)
    orders = {order.reference: order for order in (random_history(rng) for _ in range(ORDERS))}
    states = states_of(tmp_path, layout, [*orders.values()], has_amounts=has_amounts)
    assert states.keys() == {name for name, one in orders.items() if any(LAYOUTS[layout].rows(one))}
    return [
        (orders[name], state)
        for name, state in states.items()
        if state not in (orders[name].truth, PaymentState.UNCLEAR)
    ]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("has_amounts", [True, False], ids=["with amounts", "without amounts"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_order_is_read_truly_or_is_unclear(tmp_path, layout, has_amounts, seed):
    assert misread(tmp_path, layout, seed, has_amounts=has_amounts) == []


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_check_finds_a_reader_that_goes_by_the_first_row(tmp_path, monkeypatch, layout):
    monkeypatch.setattr(
        payment_export, "combined", lambda rows: rows[0].payment._replace(state=rows[0].meaning)
    )
    assert misread(tmp_path, layout, seed=0)


@pytest.mark.parametrize("is_recent", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_plain_payments_raise_no_question(tmp_path, layout, is_recent):
    paid = OrderHistory(f"{'a' * 32}-charge", 3_000, is_recent=is_recent)
    orders = [paid, paid._replace(reference=f"{'b' * 32}-charge", is_declined=True)]
    if layout in PLAIN:
        orders.append(paid._replace(reference=f"{'c' * 32}-charge", refunds=(3_000,)))
    listed = {one.reference: one.truth for one in orders if any(LAYOUTS[layout].rows(one))}
    assert states_of(tmp_path, layout, orders) == listed
