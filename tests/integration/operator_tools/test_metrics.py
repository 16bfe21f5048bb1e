"""Metrics of a running deployment, in every actor's status."""

from __future__ import annotations

import time

import pytest

from integration.shop import Shop, order
from polling import WAIT_S
from raytx.definitions.settings import Settings
from raytx.deploy.processes.ray_head import _Connection
from raytx.deploy.processes.ray_logs import session_of
from raytx.telemetry.metrics import series, total

SETTINGS = Settings(metrics_ms=100)


def test_every_actor_reports_its_metrics(shop: Shop) -> None:
    handles = [shop.client.submit("place_order", order()) for _ in range(20)]
    handles.append(shop.client.submit("place_order", order(sku="none", quantity=1)))
    committed = sum(handle.outcome(WAIT_S).committed for handle in handles)
    # This waits until all transactions have ended
    shop.audit()
    figures = {status["name"]: status["figures"] for status in shop.statuses()}
    assert set(figures) == {
        "log",
        "shard-0",
        *(f"service-{name}" for name in shop.deployment.app.by_service),
    }
    assert all(total(one, "serving") == 1 for one in figures.values())
    shard = figures["shard-0"]
    log = figures["log"]
    payment = figures["service-payment"]
    assert committed == total(shard, "transactions", saga="place_order", outcome="committed") == 20
    assert total(shard, "transactions", saga="place_order", outcome="aborted") == 1
    assert (
        total(shard, "decide_ms", saga="place_order")
        == total(shard, "end_ms", saga="place_order")
        == 21
    )
    assert {(one["service"], one["phase"]) for one in series(shard, "step_ms")} >= {
        ("inventory", "prepare"),
        ("payment", "finish"),
        ("notification", "finish"),
    }
    assert total(shard, "open") == total(log, "log_open") == total(log, "parked") == 0
    assert total(log, "log_records") >= 3 * 21
    assert 0 < total(log, "log_commit_records") <= total(log, "commit_ms")
    assert total(log, "disk_free_bytes") > total(log, "database_bytes") > 0
    assert total(payment, "answers", message="commit", status="ack") >= 20
    assert total(payment, "batch_messages") == total(payment, "batch_ms") > 0
    assert total(payment, "held") == total(payment, "in_doubt") == 0


@pytest.mark.needs_ray
def test_prometheus_metrics_name_their_deployment(shop: Shop) -> None:
    label = f'deployment="{shop.deployment.namespace.rpartition("-")[0]}"'
    end_s = time.monotonic() + WAIT_S
    told = set()
    while len(told) < len(shop.deployment.actor_names) and time.monotonic() < end_s:
        # Ray's workers export every 10 s, and a head can start before its agent listens
        time.sleep(0.2)
        # The shared head's agent also holds metrics from earlier tests' actors. It keeps working on
        # a scrape that the caller has abandoned, so short attempts would only slow each other down.
        scraped = shop.deployment.scrape(max(end_s - time.monotonic(), 0.1))
        lines = [line for line in scraped.splitlines() if line.startswith("ray_raytx_serving{")]
        told = {
            name
            for name in shop.deployment.actor_names
            if any(f'actor="{name}"' in line and label in line for line in lines)
        }
    # If Ray's agent cannot listen on its port, it runs without metrics and reports this only in its
    # log.
    agent_log = session_of(_Connection.head.temp_dir) / "logs/dashboard_agent.log"
    assert told == set(shop.deployment.actor_names), f"{scraped[:200]}\n{agent_log.read_text()}"
    assert "# no answer" not in scraped
