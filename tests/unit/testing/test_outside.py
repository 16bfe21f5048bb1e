from types import SimpleNamespace

import pytest

from raytx import DefiniteError
from raytx.hazards.rules import HazardRules
from raytx.testing.outside import Effect, Outside, ProviderBooks, keeping_books, provider_books
from raytx.wire.ids import make_id
from raytx.wire.records import Decided, Decision


@pytest.mark.parametrize("decision", [Decision.COMMIT, Decision.ABORT])
@pytest.mark.parametrize("is_captured", [False, True])
def test_a_payment_is_checked_even_after_its_ledger_row_has_expired(decision, is_captured):
    outside = Outside()
    txn = make_id(1, 0, 1, 1)
    outside.held[Effect("cards", txn, "charge")] = is_captured
    readers = {"cards": SimpleNamespace(rows=lambda _: [])}
    found = list(outside.left(readers, 1_000, {txn: Decided(txn, decision, 2)}))
    assert (found == []) is (is_captured and decision is Decision.COMMIT)


@pytest.mark.parametrize(
    "opened_by", ["nothing", "no commit", "uncaptured_hold", "cards.uncaptured_hold"]
)
@pytest.mark.parametrize("refunded_by", ["capture", "another step"])
def test_an_aborted_capture_may_refund_a_hold_that_may_stay_open(opened_by, refunded_by):
    outside = Outside()
    checkout = make_id(1, 0, 1, 1)
    later = make_id(2, 0, 1, 1)
    books = outside.books["cards"]
    with books.opened_for(checkout, "hold"):
        books.hold("order")
    with books.opened_for(later, "capture"):
        books.capture("order")
    with books.opened_for(later, refunded_by):
        books.release("order")
    if opened_by == "no commit":
        outside.kept_open.add(Effect("cards", checkout, "hold"))
    decisions = {
        checkout: Decided(checkout, Decision.COMMIT, 2),
        later: Decided(later, Decision.ABORT, 3),
    }
    rules = HazardRules.of([opened_by], "cards")
    found = list(outside.wrong_holds(decisions, (), lambda _: rules))
    assert (found == []) is (opened_by != "nothing" and refunded_by == "capture")


@pytest.mark.parametrize(
    ("held", "calls", "captured"),
    [
        (40, [("a", 15), ("b", 25)], 40),
        (40, [("a", 15), ("b", 10), ("b", 10), ("c", 15)], 40),
        (40, [("a", 15), ("b", 26), ("c", 5)], 20),
        (40, [("a", 40), ("b", 40)], 40),
        (40, [("a", 15), ("a", 15)], 15),
        (40, [("a", 15), ("", 15)], 15),
        (40, [("", 15), ("b", 15)], 15),
        (40, [("a", 15), ("b", None)], 15),
        (40, [("a", None), ("b", 15)], 40),
        (None, [("a", 15), ("b", 15)], 15),
        # A refund makes no room for a further capture.
        (40, [("a", 30), ("refund", 20), ("b", 20), ("c", 10)], 20),
        (40, [("a", 15), ("refund", 15), ("b", 25)], 25),
        (40, [("a", 15), ("refund", None), ("b", 25)], 0),
        (40, [("refund", 10), ("a", 15), ("b", 25)], 15),
    ],
)
def test_captures_add_up_only_with_amounts_and_keys_that_fit_the_hold(held, calls, captured):
    books = ProviderBooks()
    books.hold("order", "hold", amount=held)
    for key, amount in calls:
        record = books.release if key == "refund" else books.capture
        record("order", key, amount=amount)
    assert books.holds["order"].amount == captured
    assert books.holds["order"].state == ("captured" if captured else "released")


def test_a_copy_of_the_books_has_its_own_state():
    outside = Outside()
    outside.books["cards"].state["refunds"] = [1]
    outside.copy().books["cards"].state["refunds"].append(2)
    assert outside.books["cards"].state == {"refunds": [1]}
    assert Outside().books["cards"].state == {}


def test_kept_books_belong_to_one_service_and_one_test():
    with keeping_books():
        provider_books("cards").hold("order")
        assert list(provider_books().holds) == ["order"]
        assert provider_books("mail").holds == {}
    with keeping_books():
        assert provider_books("cards").holds == {}
    with pytest.raises(DefiniteError, match="raytx_client"):
        provider_books("cards")


@pytest.mark.parametrize(("refunder", "left"), [("capture", 0), ("refund", -900)])
def test_only_the_rollback_of_a_capture_may_repeat_its_full_refund(refunder, left):
    books = ProviderBooks()
    with books.opened_for("order", "hold"):
        books.hold("payment", "held", amount=900)
    with books.opened_for("later", "capture"):
        books.capture("payment", "captured")
    with books.opened_for("later", refunder):
        for key in ("first", "second"):
            books.release("payment", key, amount=900)
    assert books.holds["payment"].amount == left
