"""At the default level, every order commits, or soon says why it cannot."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import psycopg
import pytest

from app_folders import in_own_folder
from databases.busy_shop import SCHEMA, TAKE, Order
from databases.dialects import new_database, sql
from polling import WAIT_S, until
from raytx import connect
from raytx.shared_policy.services import LOST_RUNS_TO_ALONE

pytestmark = pytest.mark.gate_on_postgres

ON_RAY = pytest.param(False, marks=pytest.mark.needs_ray, id="on Ray")


@pytest.fixture(scope="module", params=[pytest.param(True, id="in process"), ON_RAY])
def deployment(request, server, tmp_path_factory):
    url = new_database(server, SCHEMA)
    folder = tmp_path_factory.mktemp("shop")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAYTX_STORE_URL", url)
        app = in_own_folder("databases.busy_shop:app", folder, patch)
        with connect(folder / "data", app=app, in_process=request.param) as client:
            yield client, url


@pytest.fixture
def shop(deployment):
    sql(deployment[1], "UPDATE stock SET count = 0")
    return deployment


@contextmanager
def repeating(work):
    """Call a function again and again in another thread, and yield the list of its results."""

    def repeat():
        while not is_done.is_set():
            results.append(work())

    results = []
    is_done = threading.Event()
    with ThreadPoolExecutor() as threads:
        running = threads.submit(repeat)
        try:
            yield results
        finally:
            is_done.set()
    running.result()


def test_a_lock_asks_for_the_level(shop):
    client, _ = shop
    outcome = client.submit("take_locked", Order()).outcome(WAIT_S)
    assert outcome.code == "E_SERVICE_DEFINITION"
    assert "transaction_isolation" in outcome.message
    assert "late_lock" in outcome.message


def test_a_long_step_commits_beside_a_stream_of_orders(shop):
    client, url = shop
    numbers = count()
    with repeating(
        lambda: client.submit("take", Order(sku=next(numbers) % 100)).outcome(WAIT_S)
    ) as orders:
        until(lambda: orders)
        assert client.submit("receive", Order()).outcome(WAIT_S).committed
    assert all(order.committed for order in orders)
    assert sql(url, "SELECT last_value FROM deliveries") <= 2 * LOST_RUNS_TO_ALONE + 1
    assert sql(url, "SELECT sum(count) FROM stock") == 100_000 - len(orders)


def test_orders_that_another_program_starves_are_told_the_remedy(shop):
    client, url = shop
    flows = ["take_late", "reserve_late"] * 3
    with (
        psycopg.connect(url, autocommit=True) as web,
        repeating(
            lambda: web.execute(
                f"BEGIN; {TAKE % 0}; COMMIT; SELECT nextval('sales'), pg_sleep(0.005)"
            )
        ),
    ):
        handles = [client.submit(flow, Order(number=number)) for number, flow in enumerate(flows)]
        outcomes = [handle.outcome(WAIT_S) for handle in handles]
    for outcome in outcomes:
        assert outcome.code == "E_TIMEOUT"
        assert outcome.message.startswith("another program")
        assert "transaction_isolation" in outcome.message
