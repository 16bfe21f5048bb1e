"""The commands that the console advises run in a shell that lacks the app's secrets."""

import json

import pytest

from forked_commands import run_command
from polling import WAIT_S
from raytx import connect

pytestmark = pytest.mark.gate_on_postgres

APP = """
import os
from pydantic import BaseModel
from raytx import Abort, App, Call, Flow, Service, Tx

class Booking(BaseModel):
    size: int

class Cloud(Service):
    name = "cloud"
    token = os.environ["CLOUD_TOKEN"]

    async def perform_start(self, call: Call, size: int) -> None: ...

cloud = Cloud()

@Flow.define(services=[cloud])
async def book(tx: Tx, booking: Booking) -> None:
    raise Abort("FULL")

app = App(flows=[book])
"""


def test_an_operator_needs_no_secret_of_the_app(postgres_url, tmp_path, monkeypatch):
    (tmp_path / "secretive_app.py").write_text(APP)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("CLOUD_TOKEN", "placeholder")

    def run(*words):
        done = run_command(*words, "--data", postgres_url)
        assert done.returncode == 0, done.stderr
        return done

    with connect(postgres_url, app="secretive_app:app", in_process=True) as client:
        assert client.submit("book", {"size": 1}, key="one").outcome(WAIT_S).code == "FULL"
        monkeypatch.delenv("CLOUD_TOKEN")
        run("pause", "--service", "cloud", "--reason", "outage")
        assert "raytx resume" in run_command("status", "--data", postgres_url).stdout
        run("resume", "--service", "cloud")
        shown = run("show", "one", "--json")
        assert json.loads(shown.stdout)["code"] == "FULL"
        assert "CLOUD_TOKEN" in shown.stderr
        run("redrive", "one", "--include", "submitted", "--reason", "fixed", "--yes")
