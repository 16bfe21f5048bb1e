"""A deployment in PostgreSQL on two simulated machines, used from a third one: this process."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from polling import WAIT_S
from raytx import Client
from raytx.errors import DefiniteError
from raytx.loadgen.chaos.ray_cluster import MachineCluster
from raytx.testing.postgres_server import PostgresServer

APP = """
import os
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Saga, Service, State, Step


class Ticket(BaseModel):
    number: int = 0
    colour: str = ""
    node: str = ""


class Desk(Service):
    name = "desk"

    def prepare_draw(self, state: State, request: Ticket) -> Ticket:
        state["last"] = state.get("last", 0) + 1
        colour = Path(__file__).with_name("colour.txt").read_text()
        return Ticket(number=state["last"], colour=colour, node=os.uname().nodename)

    def commit_draw(self, state: State, request: Ticket, result: Ticket) -> None: ...

    def rollback_draw(self, state: State, request: Ticket, result: Ticket) -> None:
        state["last"] -= 1


step = Step(name="draw", service="desk", request=lambda given: given.input, compensation="free")
app = App([Desk()], [Saga(name="draw", input=Ticket, deadline_ms=600_000, steps=[step])])
"""


class Site:
    """A cluster in which each machine reaches the database through a link on its own disk."""

    def __init__(self, cluster: MachineCluster, server: PostgresServer, url: str) -> None:
        self.cluster = cluster
        self._server = server
        self.head = cluster.head
        self.worker = cluster.workers[0]
        link = cluster.machines[self.head].disk / "database"
        link.symlink_to(server.directory)
        self.url = url.replace(str(server.directory), str(link))

    def home(self, ip: str) -> Path:
        return self.cluster.machines[ip].home

    def plug_in(self, ip: str) -> None:
        (self.home(ip) / "database").symlink_to(self._server.directory)

    def cut_off(self, ip: str) -> None:
        (self.home(ip) / "database").unlink()
        with psycopg.connect(self._server.url) as connection:
            connection.execute(
                "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
                "WHERE application_name LIKE 'raytx/%'"
            )

    def write_app(self, ip: str, colour: str, more: str = "") -> None:
        folder = self.home(ip) / "source"
        folder.mkdir(exist_ok=True)
        (folder / "ticket_desk.py").write_text(APP + more)
        (folder / "colour.txt").write_text(colour)

    def raytx(self, ip: str, line: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        environment = {"RAYTX_DATA": self.url, "RAY_ADDRESS": self.cluster.address}
        ended = self.cluster.machines[ip].run(
            *(sys.executable, "-m", "raytx.cli.main", *line.split(), "--json"),
            environment=self.cluster.environment | environment,
        )
        assert ended.returncode == code, ended.stdout + ended.stderr
        return ended

    def print_logs(self) -> None:
        for ip in self.cluster.machines:
            for path in self.home(ip).glob("state/raytx/*/logs/keeper.log"):
                sys.stdout.write(f"{ip}: {path.read_text()[-3_000:]}")


@pytest.fixture
def site(postgres: PostgresServer, postgres_url: str, monkeypatch) -> Iterator[Site]:
    monkeypatch.setattr(sys, "path", sys.path[:])
    yield from site_on(MachineCluster(2), postgres, postgres_url)


def site_on(cluster: MachineCluster, server: PostgresServer, url: str) -> Iterator[Site]:
    try:
        with cluster:
            yield (made := Site(cluster, server, url))
            made.print_logs()
    except DefiniteError as error:
        if os.environ.get("CI"):
            raise
        pytest.skip(error.message)


def draw(client: Client, number: int) -> dict:
    ticket = client.submit("draw", {}, key=f"k{number}").outcome(WAIT_S).results["draw"]
    assert ticket["number"] == number
    return ticket
