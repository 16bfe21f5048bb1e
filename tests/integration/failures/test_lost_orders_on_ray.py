"""On Ray, no card is charged twice if lost work is submitted or started again."""

import json
from contextlib import closing

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from integration.recovery_rig import await_committed, await_parked
from integration.shop import open_shop, order, running
from polling import WAIT_S, until
from providers.payment_provider import PaymentProvider, serving
from raytx import Operator, RefusedForNowError, Settings, TransactionQuery
from raytx.admin.data.backup import back_up
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer, url_of_all

pytestmark = pytest.mark.needs_ray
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


def reconcile(data, service, rows, *words: str):
    export = data.parent / "export.csv"
    export.write_text("".join(("Reference,Status,Amount,Type\n", *(f"{row}\n" for row in rows))))
    given = ["reconcile", "--data", str(data), *words, "--yes", "--json", "--since", "1d"]
    given += ["--payments", f"{service}={export}", "--complete", service]
    done = CliRunner().invoke(build_cli(""), given, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def test_the_shop_lists_no_expired_order_and_takes_no_credit_for_a_payment(provider, tmp_path):
    backup = tmp_path / "backup"
    settings = Settings(shards=2, retention_ms=2_000)
    with closing(open_shop(tmp_path / "data", settings, app=APP)) as shop:
        buy(shop.client, "expired")
        until(lambda: shop.client.transactions(TransactionQuery()).answer(WAIT_S), [])
        back_up(place_at(tmp_path / "data"), backup, lambda *_: None)
        for key in "paid", "credited":
            buy(shop.client, key)
    expired, paid, credited = (one["metadata"]["key"] for one in provider.payments.values())
    rows = [f"{reference},Captured,2.55,sale" for reference in (expired, paid, credited)]
    rows.append(f"{credited},Settled,2.55,credit")
    with running(backup, APP, SETTINGS):
        found = reconcile(backup, "cards", rows, "--may-repeat", "notification")
    listed = {
        payment["reference"]: (entry["mismatch"], payment["state"])
        for entry in found["by_hand"]
        for payment in entry["payments"]
    }
    assert listed == {paid: ("lost", "paid"), credited: ("lost", "unclear")}


@pytest.mark.usefixtures("head")
def test_lost_children_of_another_parent_wait_for_the_rate_limit_and_pay_once(tmp_path) -> None:
    app = "integration.recovery_app:app"
    backup = tmp_path / "backup"
    books = tmp_path / "books"
    books.mkdir()
    names = [f"n{number}" for number in range(18)]
    children = [f"bill/{name}" for name in names]
    invoices = {"books": str(books), "names": names, "flow": "bill_quickly"}
    with running(tmp_path / "data", app, SETTINGS) as client:
        back_up(place_at(tmp_path / "data"), backup, lambda *_: None)
        client.start("deliver", invoices, key="first").answer(WAIT_S)
        await_committed(client, *children)
    rows = [f"{file.name},Paid,1.00,sale" for file in books.iterdir()]
    with running(backup, app, SETTINGS) as client:
        reconcile(backup, "cards", rows)
        client.start("deliver_all", invoices, key="second").answer(WAIT_S)
        await_parked(client, *children)
        reconcile(backup, "cards", rows, "--caught-up")
        reconcile(backup, "cards", rows, "--caught-up", "--same-requests")
        await_committed(client, *children)
    assert len(list(books.iterdir())) == len(names)
