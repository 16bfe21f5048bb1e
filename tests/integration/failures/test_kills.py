"""Killing any role with orders in flight causes a pause, but never a wrong outcome."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
import ray

from integration.shop import POOR, Shop, order
from polling import WAIT_S, until
from raytx import DefiniteError, Settings
from samples import sample
from signals import send_signal

pytestmark = [pytest.mark.needs_ray, pytest.mark.gate_on_ray]

ORDERS = 300
ROLES = [
    "orchestrator",
    "log",
    "payment",
    *sample([], long=["inventory", "shipping", "notification"]),
]


def successor(shop: Shop, role: str, killed: int) -> dict[str, Any]:
    """Return the role's status once it serves again.

    A caller gets its outcome without waiting for the steps after the commit, so the role may still
    be restarting.
    """
    end_s = time.monotonic() + WAIT_S
    while True:
        statuses = shop.statuses()
        found = [
            s
            for s in statuses
            if s["role"] == role and s["state"] == "serving" and s["pid"] != killed
        ]
        if found:
            return found[0]
        assert time.monotonic() < end_s, statuses
        time.sleep(0.05)


@pytest.mark.parametrize("role", ROLES)
def test_orders_survive_the_kill_of_any_actor(shop: Shop, role: str) -> None:
    earlier = shop.audit()
    done = []
    reached = threading.Event()

    def count(handle) -> None:
        done.append(handle)
        if len(done) == 20:
            reached.set()

    handles = [shop.client.submit("place_order", order(f"{role}-{n}")) for n in range(ORDERS)]
    for handle in handles:
        handle.add_done_callback(count)
    assert reached.wait(WAIT_S)
    before = shop.kill(role)
    handles += [shop.client.submit("place_order", order(f"{role}-after-{n}")) for n in range(20)]
    assert all(handle.outcome(WAIT_S).committed for handle in handles)
    assert successor(shop, role, before)["restarts"] == 1
    totals = shop.audit()
    assert totals["committed"] - earlier["committed"] == ORDERS + 20
    assert totals["units_sold"] - earlier["units_sold"] == 2 * (ORDERS + 20)


def test_a_query_waits_for_a_restarted_service(shop: Shop) -> None:
    request = {"account": POOR}
    before = shop.client.query("payment", "balance", request).answer()
    killed = shop.kill("payment")
    assert shop.client.query("payment", "balance", request, timeout_s=WAIT_S).answer() == before
    assert successor(shop, "payment", killed)["state"] == "serving"


def test_a_deployment_recovers_unprompted_after_all_actors_are_killed(shop: Shop, occurred) -> None:
    earlier = shop.audit()
    handles = [shop.client.submit("place_order", order(f"all-{n}")) for n in range(ORDERS)]
    handles[0].outcome(WAIT_S)
    for pid in [status["pid"] for status in shop.statuses()]:
        send_signal(pid, signal.SIGKILL)
    assert all(handle.outcome(WAIT_S).committed for handle in handles)
    assert shop.audit()["committed"] - earlier["committed"] == ORDERS
    occurred("all_services_killed")


def test_actors_that_ray_kill_has_ended_are_replaced(shop: Shop) -> None:
    earlier = shop.audit()
    names = ["shard-0", "log", "inventory", "payment", "shipping", "notification"]
    before = {status["pid"] for status in shop.statuses()}
    handles = [shop.client.submit("place_order", order(f"plain-{n}")) for n in range(ORDERS)]
    handles[0].outcome(WAIT_S)
    # The last name gets its replacement's handle, and kills that too.
    for name in [*names, "shard-0"]:
        ray.kill(shop.client.actor(name))
    assert all(handle.outcome(WAIT_S).committed for handle in handles)
    assert shop.audit()["committed"] - earlier["committed"] == ORDERS
    until(lambda: {status["state"] for status in shop.statuses()}, {"serving"})
    pids = {
        ray.get(shop.client.actor(name).__ray_call__.remote(lambda _: os.getpid()))
        for name in names
    }
    assert pids == {status["pid"] for status in shop.statuses()}
    assert pids.isdisjoint(before)
    with pytest.raises(DefiniteError, match=r"no actor 'pay'; there are log, inventory, .*shard-0"):
        shop.client.actor("pay")


def test_a_restarted_shard_finishes_transactions_without_callers(
    shop_of: Callable[..., Shop],
) -> None:
    shop = shop_of(Settings(shards=2))
    for number in range(100):
        shop.client.submit("place_order", order(f"n-{number}"))
    shop.client.submit("place_order", order("last")).outcome(WAIT_S)
    # Simulate the exit of the driver.
    shop.client._connection.close()
    for pid in [s["pid"] for s in shop.statuses() if s["role"] == "orchestrator"]:
        send_signal(pid, signal.SIGKILL)
    assert shop.audit()["open"] == 0
    # Leaving the client's `with` block would rightly raise over the submits that got no answer.
    shop.client._close_and_log(0)
