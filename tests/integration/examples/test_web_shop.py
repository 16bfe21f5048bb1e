"""The example with three web services: as the manual runs it, and while everything is killed.

RAYTX_WEB_ORDERS sets the number of orders under faults.
"""

import importlib
import os
import random
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import patch

import psutil
import pytest

from app_folders import in_own_folder
from forked_commands import run_command
from manual import ROOT, block_with
from polling import until
from raytx import Settings, connect
from raytx.loadgen.chaos.find_processes import Targets
from samples import sample
from signals import send_signal

pytestmark = [pytest.mark.needs_ray, pytest.mark.usefixtures("postgres_installed")]

FOLDER = ROOT / "docs/examples/web_shop"
ORDERS = int(os.environ.get("RAYTX_WEB_ORDERS", "160"))
REFUSALS = {3: "OUT_OF_STOCK", 6: "NO_FUNDS", 9: "NO_CARRIER"}


@pytest.fixture
def shop(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    monkeypatch.chdir(FOLDER)
    with patch.dict(sys.modules), patch.dict(os.environ):
        modules = {name: importlib.import_module(name) for name in ("servers", "checkout", "books")}
        with modules["servers"].running_services() as running:
            yield SimpleNamespace(running=running, **modules)


def test_one_command_places_orders_kills_a_service_and_audits():
    command = [sys.executable, FOLDER / "run.py"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    shown = block_with("web_shop/run.py").splitlines()[2:]
    assert [line for line in shown if line not in [*done.stdout.splitlines(), "[...]"]] == []


class Faults:
    def __init__(self, servers, data):
        self.servers = list(servers.values())
        self.targets = Targets(data)
        self.random = random.Random(1)
        self.old = []

    def kill_a_worker(self):
        server = self.random.choice(self.servers)
        if workers := psutil.Process(server.replicas[0].pid).children():
            with suppress(ProcessLookupError):
                send_signal(self.random.choice(workers), signal.SIGKILL)
        else:
            server.kill(server.replicas[0])
            server.replicas.insert(0, server.start())
            server.replicas.pop()

    def add_an_old_replica(self):
        server = self.random.choice(self.servers)
        self.old.append((server, server.start("api")))

    def kill_a_shard(self):
        self._kill(f"shard-{self.random.randrange(2)}")

    def kill_a_services_actor(self):
        self._kill(self.random.choice(self.servers).name)

    def crash_the_database(self):
        self.servers[0].postgres.stop()
        self.servers[0].postgres.start()

    def remove_old_replicas(self):
        while self.old:
            server, replica = self.old.pop()
            server.kill(replica)

    def _kill(self, name):
        process = until(lambda: self.targets.actor(name))
        send_signal(process, signal.SIGKILL)


ROUND = [
    Faults.add_an_old_replica,
    Faults.kill_a_worker,
    Faults.kill_a_shard,
    Faults.kill_a_worker,
    Faults.crash_the_database,
    Faults.kill_a_services_actor,
    Faults.remove_old_replicas,
]


@pytest.mark.parametrize("app", [*sample([], long=["checkout:app"]), "integration.open_shop:app"])
def test_every_table_matches_the_outcomes_whatever_is_killed(shop, tmp_path, monkeypatch, app):
    def place(order):
        handle = client.submit("checkout", order, key=order.reference, deadline_ms=600_000)
        return handle.applied().answer(800)

    orders = [shop.checkout.example(number) for number in range(ORDERS)]
    faults = Faults(shop.running, tmp_path / "data")
    data = tmp_path / "data"
    with (
        connect(
            data, app=in_own_folder(app, tmp_path, monkeypatch), settings=Settings(shards=2)
        ) as client,
        ThreadPoolExecutor(16) as callers,
    ):
        pending = [callers.submit(place, order) for order in orders]
        plan = ROUND * (ORDERS // 20 // len(ROUND))
        for number, fault in enumerate(plan, 1):
            until(lambda n=number: sum(one.done() for one in pending) >= 20 * n - 10)
            fault(faults)
        outcomes = [one.result() for one in pending]
        until(lambda: not shop.running["payment"].sql("TABLE pg_prepared_xacts"))
        is_open = "SELECT 1 FROM pg_stat_activity WHERE application_name LIKE 'raytx:%'"
        until(lambda: not shop.running["payment"].sql(is_open))

    assert [one.code for one in outcomes] == [REFUSALS.get(n % 10, "") for n in range(ORDERS)]
    committed = [order for order, one in zip(orders, outcomes, strict=True) if one.committed]
    assert list(shop.books.problems(shop.running, committed)) == []
    # The comparison notices an order too many, and one too few.
    for wrong in (committed[1:], [*committed, orders[3]]):
        assert len(list(shop.books.problems(shop.running, wrong))) == 5
    assert run_command("audit", "--data", data).returncode == 0
