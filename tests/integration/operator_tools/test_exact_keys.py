"""A transaction's own key wins over the business key of other transactions, except in an action."""

import json

import pytest

from integration.shop import APP, open_shop, order
from polling import WAIT_S, until
from raytx import DefiniteError, Operator, Settings
from raytx.admin.deployed import open_log
from raytx.console.search import matches
from unit.cli.options_typed_names_fixtures import run


def order_twice(shop):
    """Return the paid order, whose key is its business key, and its refused duplicate."""
    paid, again = (
        shop.client.submit("place_order", order("order-1"), key=key).outcome(WAIT_S)
        for key in ("order-1", "second-click")
    )
    assert paid.committed
    assert not again.committed
    return paid.transaction, again.transaction


def test_commands_and_the_console_choose_the_exact_key(tmp_path):
    shop = open_shop(tmp_path, Settings(), app=APP, in_process=True)
    try:
        paid, again = order_twice(shop)
    finally:
        shop.close()
    shown = json.loads(run("show", "order-1", "--json", "--data", tmp_path).stdout)
    assert shown["transaction"] == paid
    assert shown["notes"] == [f"order-1 is also the business key of other transactions: {again}"]
    with open_log(shop.deployment.place) as log:
        assert log.identify("order-1") == paid
        assert matches(log, "order-1").transactions == [paid, again]


@pytest.mark.parametrize("action", ["forget", "cancel", "redrive"])
def test_an_action_does_not_choose_between_a_key_and_a_business_key(tmp_path, action):
    shop = open_shop(tmp_path, Settings(), app=APP, in_process=True)
    try:
        transactions = order_twice(shop)
        with pytest.raises(DefiniteError, match="several transactions") as refusal:
            getattr(Operator(shop.client), action)(["order-1"], who="ann", reason="asked")
    finally:
        shop.close()
    assert all(transaction in refusal.value.message for transaction in transactions)


def test_an_expired_key_does_not_lead_to_a_transaction_with_that_business_key(
    tmp_path, monkeypatch
):
    def is_spent():
        with open_log(shop.deployment.place) as log:
            return log.spent("order-1")

    monkeypatch.setattr("raytx.orchestrator.transaction_log.actor.PURGE_EVERY_S", 0.05)
    shop = open_shop(tmp_path, Settings(retention_ms=1_000), app=APP, in_process=True)
    try:
        shop.client.submit("place_order", order("order-1"), key="order-1").outcome(WAIT_S)
        until(is_spent)
        shop.client.submit("place_order", order("order-1"), key="second-click").outcome(WAIT_S)
        with open_log(shop.deployment.place) as log:
            assert log.with_business_key("order-1")
            with pytest.raises(DefiniteError, match="E_KEY_SPENT"):
                log.identify("order-1")
    finally:
        shop.close()
