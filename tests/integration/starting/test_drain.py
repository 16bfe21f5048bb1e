"""Draining a deployment on a real Ray: nothing new begins, open transactions end."""

from __future__ import annotations

import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from integration.shop import Shop, order
from polling import WAIT_S
from raytx import FaultSettings, OutcomeKind, RefusedForNowError, Settings
from raytx.deploy.connection.drain import drain, resume
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory
from signals import send_signal

SETTINGS = Settings(shards=2, faults={"shipping": FaultSettings(latency_ms=6_000)})


def await_open(shop: Shop, count: int) -> None:
    """Wait until `count` transactions have begun, since a submit returns earlier."""
    end_s = time.monotonic() + WAIT_S
    while True:
        with closing(LogReader(DataDirectory(shop.deployment.data_dir).read_log())) as log:
            if len(log.find(TransactionQuery(state="open", flow="place_order"))) == count:
                return
        assert time.monotonic() < end_s
        # Poll, because no event signals a change to the log file.
        time.sleep(0.02)


def draining_ms(shop: Shop) -> list[int]:
    """Return how much longer each shard will refuse new transactions."""
    return [
        status["detail"].get("draining_ms", 0)
        for status in shop.statuses()
        if status["role"] == "orchestrator"
    ]


@pytest.mark.needs_ray
def test_a_drain_finishes_open_transactions_and_refuses_new_ones(shop: Shop) -> None:
    handles = [shop.client.submit("place_order", order(), key=f"open-{n}") for n in range(4)]
    await_open(shop, len(handles))
    waiting = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        draining = pool.submit(drain, shop.deployment, 60.0, lambda _: waiting.set())
        assert waiting.wait(WAIT_S)
        # The successor of a killed shard drains too
        send_signal(shop.statuses()[-1]["pid"], signal.SIGKILL)
        joined = shop.client.lookup(key="open-0")
        report = draining.result()
    # Submit enough transactions to reach every shard.
    new = [shop.client.submit("place_order", order(), key=f"new-{number}") for number in range(8)]
    assert (report.complete, report.left, report.parked) == (True, [], [])
    for handle in new:
        with pytest.raises(RefusedForNowError, match="E_DRAINING") as refusal:
            handle.outcome(WAIT_S)
        assert refusal.value.retry_after_ms == 1_000
    assert all(0 < left_ms <= 30_000 for left_ms in draining_ms(shop))
    assert [handle.outcome(WAIT_S).status for handle in [*handles, joined]] == [
        OutcomeKind.COMMITTED
    ] * 5
    resume(shop.deployment)
    assert draining_ms(shop) == [0, 0]
    assert shop.client.submit("place_order", order(), key="new-0").outcome(WAIT_S).committed


@pytest.mark.needs_ray
def test_a_drain_times_out_while_transactions_are_open(shop: Shop) -> None:
    # Wait until no transaction is open.
    shop.audit()
    handle = shop.client.submit("place_order", order(), key="slow")
    await_open(shop, 1)
    told: list[str] = []
    report = drain(shop.deployment, 2, told.append)
    assert not report.complete
    assert [(one.key, one.state) for one in report.left] == [("slow", "preparing")]
    assert told[-1] == "waiting for 1 open transactions"
    resume(shop.deployment)
    assert handle.outcome(WAIT_S).committed
