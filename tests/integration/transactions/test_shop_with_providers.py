"""The shop and its providers stay consistent when responses are lost and a service dies."""

from __future__ import annotations

import socket
from contextlib import closing
from pathlib import Path

import pytest
from pydantic import SecretStr

from integration.shop import order
from polling import WAIT_S, until
from providers.payment_provider import SECRET_KEY, PaymentProvider, every, serving
from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.shop.card_payment import CardPayment
from raytx.actors.shop.payment_intents import PaymentIntents
from raytx.actors.shop.with_providers import app, make_app
from raytx.admin.timeline.history import timeline
from raytx.application.participant import ParticipantSpec
from raytx.definitions.settings import Settings
from raytx.deploy.supervisor.deployment import start_deployment
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at

APP = "integration.quick_cards_app:app"
ORDERS = 160
RETURNED = 40

without_settings = make_app(
    CardPayment(PaymentIntents("", SecretStr(""))), app.by_service["notification"]
)


@pytest.mark.needs_ray
def test_the_providers_records_match_the_ledger(shop_of, payment_port: socket.socket) -> None:
    provider = PaymentProvider(every(10, "lost"))
    with serving(provider, payment_port.dup()):
        # Limit concurrent calls and allow a long deadline, so that each call finishes within its 2
        # s even on a busy machine.
        shop = shop_of(Settings(outside_calls_max=8), app=APP)
        cards = [
            "tok_chargeDeclined" if number % 20 == 7 else "tok_visa" for number in range(ORDERS)
        ]
        orders = [
            order(f"card-{number}", quantity=1 + number % 5, card_token=card)
            for number, card in enumerate(cards)
        ]
        handles = [
            shop.client.submit("place_order", one, key=one["order_id"], deadline_ms=600_000)
            for one in orders
        ]
        for _ in range(2):
            # The provider reaches this request count only after the service has restarted.
            enough = len(provider.requests) + ORDERS
            until(lambda enough=enough: len(provider.requests) > enough)
            shop.kill("cards")
        outcomes = [handle.outcome(WAIT_S) for handle in handles]
        paid = [one for one, outcome in zip(orders, outcomes, strict=True) if outcome.committed]
        assert len(paid) > ORDERS // 2
        refunds = [
            shop.client.submit(
                "return_items",
                {name: one[name] for name in ("order_id", "customer", "lines", "currency")}
                | {"return_id": f"return-{one['order_id']}", "amount_minor": 255},
                key=f"return-{one['order_id']}",
            )
            for one in paid[:RETURNED]
        ]
        assert all(refund.outcome(WAIT_S).committed for refund in refunds)
        totals = shop.audit()["totals"]
        with closing(LogReader(place_at(shop.deployment.data_dir).read_log())) as log:
            committed = {
                log.stored(outcome.transaction).begun.identity
                for outcome in outcomes
                if outcome.committed
            }
        captured = {
            payment["metadata"]["key"].partition("-")[0]
            for payment in provider.payments.values()
            if payment["status"] == "succeeded"
        }
        assert captured == committed
        assert provider.held_minor == 0
        files = [path for path in shop.deployment.data_dir.rglob("*") if path.is_file()]
        assert not [path for path in files if SECRET_KEY.encode() in path.read_bytes()]
        shown = timeline(shop.deployment.data_dir, app, outcomes[0].transaction).to_json()
        assert {step["step"] for step in shown["steps"]} >= {"authorize", "record"}
        assert "tok_visa" not in str(shown)
        assert provider.captured_minor == sum(one["amount_minor"] for one in paid)
        assert provider.captured_minor == totals["captured_minor"]
        assert provider.refunded_minor == totals["refunded_minor"] == 255 * RETURNED


def test_a_missing_setting_is_named_before_anything_is_created(tmp_path: Path) -> None:
    path = f"{__name__}:without_settings"
    data = tmp_path / "data"
    with pytest.raises(DefiniteError, match="set RAYTX_PAYMENT_URL"):
        start_deployment(data, path)
    # On an existing cluster, the service's process may have a different environment.
    spec = ParticipantSpec("cards", path, str(data), deployment="", run="", settings=b"")
    with pytest.raises(DefiniteError, match="set RAYTX_PAYMENT_URL"):
        ServiceProcess().load_service(spec)
    assert not data.exists()
