"""The supervisor replaces an actor whose whole process is frozen, and no other."""

import signal
import time

import psutil
import pytest

from integration.shop import APP, order
from polling import WAIT_S, until
from raytx import Settings, connect
from raytx.patience import stretched
from samples import sample
from signals import send_signal

pytestmark = pytest.mark.needs_ray

STUCK_S = 2
BOOKS = {
    "stock": [{"sku": "85123A", "quantity": 1_000}],
    "accounts": [{"account": "13047", "amount_minor": 1_000_000}],
}


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """A client of a deployment with a supervisor and a Ray cluster of its own."""
    settings = Settings(stuck_after_ms=STUCK_S * 1_000, rehearsal=True)
    with connect(tmp_path_factory.mktemp("frozen") / "data", app=APP, settings=settings) as opened:
        assert opened.submit("open_books", BOOKS).outcome(WAIT_S).committed
        yield opened


def pids(client):
    def serving():
        statuses = client.deployment.statuses()
        is_serving = all(one["state"] == "serving" for one in statuses)
        return is_serving and {one["name"]: one["pid"] for one in statuses}

    return until(serving)


def commits(client):
    handle = client.submit("place_order", order(), deadline_ms=WAIT_S * 1_000)
    return handle.outcome(WAIT_S).committed


def is_gone(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_a_suspended_deployment_loses_no_actor(client):
    before = pids(client)
    supervisor = psutil.Process(client.deployment.record.owner.pid)
    processes = [supervisor, *supervisor.children(recursive=True)]
    assert set(before.values()) <= {process.pid for process in processes}
    try:
        for process in processes:
            send_signal(process, signal.SIGSTOP)
        time.sleep(2 * STUCK_S + 1)
    finally:
        for process in processes:
            send_signal(process, signal.SIGCONT)
    assert commits(client)
    time.sleep(STUCK_S)
    assert pids(client) == before


def test_a_partitioned_actor_is_not_replaced(client):
    before = pids(client)
    client.partition("payment", duration_ms=round(stretched(STUCK_S + 2) * 1_000))
    assert commits(client)
    assert pids(client) == before


@pytest.mark.parametrize("name", sample(["log"], long=["service-payment", "log"]))
def test_a_frozen_actor_is_replaced(client, name):
    before = pids(client)
    # The supervisor must have heard from the actor once.
    time.sleep(stretched(1.5))
    frozen = psutil.Process(before.pop(name))
    send_signal(frozen, signal.SIGSTOP)
    assert commits(client)
    until(lambda: is_gone(frozen))
    assert pids(client).items() >= before.items()
