"""The shop works with the guide's module for Stripe, and with its fake."""

import sys

import pytest

from stripe_shop import shell_with_stripe

SCENARIOS = """
from datetime import timedelta

import pytest

from raytx.testing import given, load_project

project = load_project()

from shop.app import a_purchase, app
from shop.tables import Order


def placed(card):
    purchase = a_purchase(1).model_copy(update={"card": card})
    return given(app, schema=project).submitted("place", purchase, key="place")


def captured(scenario):
    return scenario.submitted("capture", {"id": "o1"}, key="capture", after=timedelta(days=1))


@pytest.mark.parametrize("webhooks", [[], [True], [False], [True, True], [True, False]])
def test_a_webhook_may_come_early_twice_or_never(webhooks):
    scenario = placed("3ds")
    for is_early in webhooks:
        scenario = scenario.signalled("payment_changed", "pi", item="evt", early=is_early)
    assert captured(scenario).run().captured("cards") == 4_000


@pytest.mark.parametrize(
    ("card", "code"), [("3ds-abandoned", "NOT_AUTHENTICATED"), ("declined", "DECLINED")]
)
def test_a_card_that_does_not_pay_leaves_no_hold(card, code):
    placed(card).run().expect("place", "ABORTED", code)


def test_a_lapsed_authorization_leaves_the_order_unpaid_until_it_expires():
    ended = captured(placed("lapsed")).run()
    ended.expect("capture", "ABORTED", "CAPTURE_DECLINED")
    assert ended.database("store").get(Order, "o1").status == "CANCELLED"


def test_two_equal_refunds_both_count():
    scenario = captured(placed("visa"))
    for day in 2, 3:
        refund = {"id": "o1", "cents": 1_500}
        scenario = scenario.submitted("refund", refund, key=f"r{day}", after=timedelta(days=day))
    assert scenario.provider("cards", "lost", nth=3).run().captured("cards") == 1_000
"""
# Under `raytx dev`, a fake has no books that last.
WITHOUT_BOOKS = """
from raytx import Call
from shop.messages import Payment
from shop.stripe_cards import Cards

cards = Cards()
call = Call("key", "request", 1, "transaction", "step")
assert cards.prepare_hold(call, "declined", 500).code == "DECLINED"
reference = cards.prepare_hold(call, "visa", 500).reference
assert cards.perform_capture(call, reference) is None
assert cards.perform_refund(call, Payment(reference=reference, cents=100)) is None
cards.perform_void(call, reference)
"""

# What Stripe or its Dashboard may do, and the fake does not do by itself.
SURPRISES = """
import socket

import pytest
from raytx import Call, NotSent
from raytx.testing import load_project

load_project()

from shop import fake_stripe
from shop.messages import Payment
from shop.stripe_cards import Cards

CALL = Call("key", "request", 1, "transaction", "step")


@pytest.fixture
def account(monkeypatch):
    account = fake_stripe.Account()
    monkeypatch.setattr(fake_stripe, "Account", lambda: account)
    return account


@pytest.fixture
def held(account):
    return Cards().prepare_hold(CALL, "visa", 4_000).reference


def refund(reference, cents):
    return Cards().perform_refund(CALL, Payment(reference=reference, cents=cents))


def test_a_first_request_that_cannot_connect_is_not_sent(monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("STRIPE_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(NotSent):
            Cards().prepare_hold(CALL, "visa", 4_000)
        with pytest.raises(NotSent):
            refund("pi_1", 500)


def test_a_partial_capture_is_no_payment(account, held):
    account.intents[held].update(status="succeeded", amount_received=500)
    with pytest.raises(RuntimeError, match="only 500 of 4000"):
        Cards().perform_capture(CALL, held)
    with pytest.raises(RuntimeError, match="cannot be cancelled"):
        Cards().perform_void(CALL, held)
    assert refund(held, 500) is None
    assert Cards().perform_capture(CALL, held).code == "CAPTURE_DECLINED"
    Cards().perform_void(CALL, held)


def test_the_repeat_of_a_paid_order_keeps_its_payment(held):
    assert Cards().perform_capture(CALL, held) is None
    assert Cards().prepare_hold(CALL, "visa", 4_000).reference == held


def test_an_amount_below_the_minimum_is_no_decline(account):
    assert Cards().prepare_hold(CALL, "visa", 49).code == "PAYMENT_REJECTED"


def test_a_rejected_confirmation_is_refused_and_cannot_take_effect_later(account):
    change = account.change
    rejected = fake_stripe.error(400, "payment_method_unexpected_state")
    account.change = lambda one, action: rejected if action == "confirm" else change(one, action)
    assert Cards().prepare_hold(CALL, "visa", 4_000).code == "PAYMENT_REJECTED"
    assert [one["status"] for one in account.intents.values()] == ["canceled"]


@pytest.mark.parametrize(
    "code", ["charge_disputed", "refund_disputed_payment", "charge_already_refunded"]
)
def test_nobody_is_told_to_repay_twice(account, held, code):
    account.refund = lambda *_: fake_stripe.error(400, code)
    assert refund(held, 100).code == "REFUND_NOT_DUE"


def test_a_pending_refund_needs_no_key(account, held):
    Cards().perform_capture(CALL, held)
    refund(held, 100)
    (made,) = account.refunds.values()
    made["status"] = "pending"
    account.refund = None
    assert refund(held, 100).is_found
"""
ROUTES = """
from types import SimpleNamespace

import pytest
import stripe
from fastapi.testclient import TestClient

from raytx.testing import load_project

load_project()

from shop import api


@pytest.mark.parametrize("found", [{}, {"metadata": None}, {"metadata": {}}])
def test_an_event_about_something_else_is_accepted(monkeypatch, found):
    event = SimpleNamespace(id="evt", to_dict=lambda: {"data": {"object": found}})
    monkeypatch.setenv("STRIPE_WEBHOOK_SECRET", "unused")
    monkeypatch.setattr(stripe.Webhook, "construct_event", lambda *_: event)
    response = TestClient(api.api).post("/stripe-events", headers={"Stripe-Signature": "x"})
    assert response.status_code == 204
"""

pytestmark = pytest.mark.usefixtures("postgres_installed")


def test_the_shop_passes_its_own_tests(tmp_path):
    with shell_with_stripe(tmp_path, has_3ds=False) as shell:
        (shell.folder / "tests/test_surprises.py").write_text(SURPRISES)
        assert " passed" in shell.run("pytest")
        shell.run("raytx test --strict --only contract --seconds 5")
        (shell.folder / "without_books.py").write_text(WITHOUT_BOOKS)
        shell.run(f"env $(cat dev.env) {sys.executable} without_books.py")


def test_the_shop_takes_3d_secure_and_passes_a_type_check(tmp_path):
    with shell_with_stripe(tmp_path, has_3ds=True) as shell:
        (shell.folder / "tests/test_stripe.py").write_text(SCENARIOS)
        (shell.folder / "tests/test_routes.py").write_text(ROUTES)
        assert "12 passed" in shell.run("pytest tests/test_stripe.py tests/test_routes.py")
        shell.run("mypy --check-untyped-defs shop")
