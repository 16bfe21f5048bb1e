"""A service that stops answering under load: its breaker opens, and callers are refused."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from typing import Any

import pytest

from integration.shop import Shop, order
from polling import WAIT_S, until
from raytx import Outcome, Settings
from raytx.admin.health.advice import Severity
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import observe
from raytx.errors import RefusedForNowError
from raytx.storage.data_directory import DataDirectory
from raytx.wire.statuses import read_statuses
from signals import send_signal

SETTINGS = Settings(breaker_failures=5, breaker_silent_ms=300, breaker_probe_ms=200)


def payment_breaker(shop: Shop) -> dict[str, Any]:
    (shard,) = [s for s in shop.deployment.statuses(0.5) if s["role"] == "orchestrator"]
    return shard.get("breakers", {}).get("payment", {})


def once_it_may(shop: Shop, data: dict[str, object]) -> Outcome:
    """Submit an order once the client may retry, and return its outcome."""
    while True:
        try:
            return shop.client.submit("place_order", data).outcome(WAIT_S)
        except RefusedForNowError as refused:
            time.sleep(refused.retry_after_ms / 1_000)


@pytest.mark.needs_ray
def test_a_deployment_recovers_when_a_frozen_service_resumes(shop_of: Callable[..., Shop]) -> None:
    # A flow would be admitted, because it may have a fallback.
    shop = shop_of(SETTINGS, app="raytx.actors.shop.saga:app")
    assert shop.client.submit("place_order", order()).outcome(WAIT_S).committed
    assert until(lambda: payment_breaker(shop))["state"] == "closed"
    (pid,) = [status["pid"] for status in shop.statuses() if status["role"] == "payment"]
    first = order()
    send_signal(pid, signal.SIGSTOP)
    try:
        waiting = [shop.client.submit("place_order", order()) for _ in range(20)]
        waiting.append(shop.client.submit("place_order", first, key="mine"))
        report = until(lambda: (now := payment_breaker(shop)).get("state") != "closed" and now)
        assert report["cause"] == "silent"
        assert report["last_error"] == "no answer"
        assert report["retry_after_ms"] == 200
        directory = DataDirectory(shop.deployment.data_dir)
        observed = observe(
            directory, directory.record(), read_statuses(shop.deployment.statuses(3))
        )
        assert [
            one.what.split()[:4] for one in advise(observed) if one.severity is Severity.BAD
        ] == [["service-payment", "does", "not", "answer"], ["payment", "has", "been", "down"]]
        # This submit duplicates an accepted request.
        waiting.append(shop.client.submit("place_order", first, key="mine"))
        with pytest.raises(RefusedForNowError) as refused:
            shop.client.submit("place_order", order()).outcome(WAIT_S)
        assert refused.value.code == "E_UNAVAILABLE"
        assert refused.value.retry_after_ms == 200
    finally:
        send_signal(pid, signal.SIGCONT)
    assert all(handle.outcome(WAIT_S).committed for handle in waiting)
    until(lambda: payment_breaker(shop).get("state"), "closed")
    assert once_it_may(shop, order()).committed
    assert shop.audit()["committed"] == 23
