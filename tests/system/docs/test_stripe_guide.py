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
assert cards.prepare_hold(call, ("declined", 500)).code == "DECLINED"
reference = cards.prepare_hold(call, ("visa", 500)).reference
assert cards.perform_capture(call, reference) is None
assert cards.perform_refund(call, Payment(reference=reference, cents=100)) is None
cards.perform_void(call, reference)
"""

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("postgres_installed")]


def test_the_shop_passes_its_own_tests(tmp_path):
    with shell_with_stripe(tmp_path, has_3ds=False) as shell:
        assert " passed" in shell.run("pytest")
        shell.run("raytx test --strict --only contract --seconds 5")
        (shell.folder / "without_books.py").write_text(WITHOUT_BOOKS)
        shell.run(f"env $(cat dev.env) {sys.executable} without_books.py")


def test_the_shop_takes_3d_secure_and_passes_a_type_check(tmp_path):
    with shell_with_stripe(tmp_path, has_3ds=True) as shell:
        (shell.folder / "tests/test_stripe.py").write_text(SCENARIOS)
        assert "9 passed" in shell.run("pytest tests/test_stripe.py")
        shell.run("mypy --check-untyped-defs shop")
