"""The manual's Ray jobs, on two simulated machines of which only the head has the app."""

import shlex
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import override

import pytest

from integration.two_machines import Site, site_on
from manual import EXAMPLES, block_with
from polling import until
from raytx.deploy.start_stop import bring_down
from raytx.loadgen.chaos.ray_cluster import MachineCluster, SimulatedMachine, free_port
from raytx.storage.engines import place_at

pytestmark = pytest.mark.needs_ray

APP = """
import os
from pydantic import BaseModel
from raytx import App, Call, Flow, Service, Tx

class Books(BaseModel):
    accounts: list[dict]

class Bank(Service):
    name = "bank"
    token = os.environ["BANK_TOKEN"]

    async def perform_open(self, call: Call, books: Books) -> None: ...

bank = Bank()

@Flow.define(services=[bank])
async def open_books(tx: Tx, books: Books) -> None:
    await tx.step(bank.perform_open, books)

app = App(flows=[open_books])
"""


class JobCluster(MachineCluster):
    """Has Ray's job server. Only the head has the app's secret, and only the worker has CPUs."""

    def __init__(self, report_url):
        super().__init__(2)
        self.dashboard_port = free_port(self.head)
        inherited = self.environment.items()
        # Ray's usual patience suits a busy machine better.
        self.environment = {name: value for name, value in inherited if "health_check" not in name}
        self.environment["RAY_USAGE_STATS_REPORT_URL"] = report_url
        self.environment["PATH"] = f"{Path(sys.executable).parent}:{self.environment['PATH']}"

    @override
    def boot(self, ip):
        machine = self.machines[ip] = SimulatedMachine(ip, self._directory)
        options = f"--address {self.address} --num-cpus 1"
        environment = self.environment
        if ip == self.head:
            options = (
                f"--head --port {self._port} --num-cpus 0 --dashboard-host {ip} --dashboard-port "
                f"{self.dashboard_port} --ray-client-server-port {free_port(ip)} "
                """--resources '{"raytx": 100}' --disable-usage-stats"""
            )
            environment = environment | {"BANK_TOKEN": "placeholder"}
        line = (
            f"ray start {options} --node-ip-address {ip} --object-store-memory {100 << 20} "
            f"--dashboard-agent-listen-port {free_port(ip)} --min-worker-port 0 --max-worker-port 0"
        )
        started = machine.run(*shlex.split(line), environment=environment)
        assert started.returncode == 0, started.stdout + started.stderr


@pytest.fixture
def report_url():
    """Ray's head sends one usage report even if statistics are off."""
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def site(postgres, postgres_url, report_url, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path[:])
    cluster = JobCluster(report_url)
    cluster.environment["RAYTX_DATA"] = postgres_url
    yield from site_on(cluster, postgres, postgres_url)


def shell(site: Site, folder, line):
    cluster = site.cluster
    address = {"RAY_API_SERVER_ADDRESS": f"http://{site.head}:{cluster.dashboard_port}"}
    done = cluster.machines[site.head].run(
        "bash", "-c", f"cd {folder} && {line}", environment=cluster.environment | address
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_task_of_a_job_submits_from_a_node_without_the_app(site, postgres_url):
    for folder, name, text in (("app", "shop.py", APP), ("driver", "job.py", EXAMPLES["job"])):
        (site.home(site.head) / folder).mkdir()
        (site.home(site.head) / folder / name).write_text(text)
    on_head = "--set store_resource=raytx --set shard_resource=raytx"
    # Ray would otherwise copy the folder to every node in advance.
    on_demand = """--runtime-env-json '{"config": {"eager_install": false}}'"""
    up = block_with("--submission-id raytx").strip().replace("--no-wait", f"--no-wait {on_demand}")
    shell(site, "app", f"{up} {on_head}")
    place = place_at(postgres_url)

    def is_serving():
        record = place.running()
        if record is not None and record.state == "serving":
            return True
        assert "failed" not in shell(site, ".", "ray job status raytx"), shell(
            site, ".", "ray job logs raytx"
        )
        return False

    until(is_serving)
    assert "[True, True]" in shell(site, "driver", block_with("-- python job.py"))
    assert not list(site.home(site.worker).rglob("shop.py"))

    assert bring_down(place)
    until(lambda: "succeeded" in shell(site, ".", "ray job status raytx"))
