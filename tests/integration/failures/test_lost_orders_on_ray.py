"""The shop on Ray charges no card twice if a lost order is submitted again with another input."""

from contextlib import closing

import pytest

from integration.shop import open_shop, order, running
from polling import WAIT_S, until
from providers.payment_provider import PaymentProvider, serving
from raytx import Operator, RefusedForNowError, Settings, TransactionQuery
from raytx.admin.data.backup import back_up
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer, url_of_all

pytestmark = pytest.mark.slow
APP = "integration.quick_cards_app:app"
SETTINGS = Settings(shards=2)


@pytest.fixture
def provider(head, payment_port):
    provider = PaymentProvider()
    with serving(provider, payment_port.dup()):
        yield provider


def buy(client, key: str) -> None:
    handle = client.submit("place_order", order(key, quantity=1), key=key, deadline_ms=600_000)
    assert handle.applied().answer(WAIT_S).committed


def restarted_shards(shop) -> int:
    return sum(one["role"] == "orchestrator" and bool(one["restarts"]) for one in shop.statuses())


def check_that_only_new_orders_pay(client, provider) -> None:
    payments = len(provider.payments)
    client.start("place_order", order("lost", quantity=3), key="lost").answer(WAIT_S)
    parked = TransactionQuery(parked=True)
    until(lambda: [one.key for one in client.transactions(parked).answer(WAIT_S)], ["lost"])
    for number in range(4):
        buy(client, f"new-{number}")
    assert len(provider.payments) == payments + 4


def test_after_a_restore_sales_wait_for_the_providers_records(provider, tmp_path) -> None:
    with closing(open_shop(tmp_path / "data", SETTINGS, app=APP)) as shop:
        back_up(place_at(tmp_path / "data"), tmp_path / "backup", lambda *_: None)
        buy(shop.client, "lost")
    with running(tmp_path / "backup", APP, SETTINGS) as client:
        for key in "lost", "new-0":
            with pytest.raises(RefusedForNowError, match="E_SALES_HELD"):
                buy(client, key)
        references = [payment["metadata"]["key"] for payment in provider.payments.values()]
        assert Operator(client).list_lost_orders(references, complete=True, who="ann") == 1
        check_that_only_new_orders_pay(client, provider)


@pytest.mark.usefixtures("postgres_installed")
def test_after_a_failover_sales_go_on_without_an_operator(provider) -> None:
    with PostgresServer(fsync="off") as primary, PostgresServer(empty=True) as standby:
        place = place_at(url_of_all(primary, standby))
        shop = open_shop(place.path, SETTINGS, app=APP)
        with shop._ending:
            standby.follow(primary, synchronous=False)
            standby.catch_up(primary)
            standby.stop()
            buy(shop.client, "lost")
            primary.stop()
            standby.start()
            standby.promote()
            until(lambda: [loss.is_listed for loss in place.losses()], [True])
            # A shard answers from its memory until it has noticed the failover.
            until(lambda: restarted_shards(shop), SETTINGS.shards)
            check_that_only_new_orders_pay(shop.client, provider)
