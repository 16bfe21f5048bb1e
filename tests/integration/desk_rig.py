"""Runs `desk_app` in this process, and opens its console in a browser."""

import shlex
from contextlib import contextmanager

from typer.testing import CliRunner

from integration.console_browser import opened_page, serving
from integration.console_buttons import attached_site
from integration.desk_app import Order, Run
from polling import WAIT_S, until
from raytx import Operator, TransactionQuery, connect
from raytx.cli.main import cli

APP = "integration.desk_app:app"


class OrderDesk:
    def __init__(self, folder, data, client):
        self.folder = folder
        self.data = data
        self.client = client
        self.operator = Operator(client)

    @contextmanager
    def page(self, browser, **options):
        with (
            attached_site(self.client.deployment.place, APP) as site,
            serving(site) as url,
            opened_page(browser, url, statuses=[400], **options) as page,
        ):
            yield page

    def run(self, command):
        words = [*shlex.split(command)[1:], "--data", str(self.data)]
        return " ".join(CliRunner().invoke(cli, words, env={"COLUMNS": "500"}).output.split())

    def switch(self, trouble, *, on):
        if on:
            (self.folder / trouble).touch()
        else:
            (self.folder / trouble).unlink()

    def submit(self, key, **fields):
        order = Order(folder=str(self.folder), **fields)
        self.client.submit("place", order, key=key).outcome(WAIT_S)
        until(lambda: self.found(key).ended_ms)
        return self.found(key).transaction

    def start(self, key, **fields):
        self.client.start("place", Order(folder=str(self.folder), **fields), key=key).answer(WAIT_S)
        return self.found(key).transaction

    def start_batch(self, troubles, *, waits=False):
        run = Run(folder=str(self.folder), troubles=troubles, waits=waits)
        self.client.submit("place_all", run, key="run").outcome(WAIT_S)
        until(lambda: self.find(key="march/batch"))

    def find(self, **filters):
        return self.client.transactions(TransactionQuery(limit=500, **filters)).answer(WAIT_S)

    def found(self, key):
        return next(one for one in self.find(key=key) if one.key == key)


@contextmanager
def opened_desk(request, storage="directory"):
    """`storage` is "directory" or "postgresql"."""
    folder = request.getfixturevalue("tmp_path")
    request.getfixturevalue("monkeypatch").setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    data = request.getfixturevalue("postgres_url") if storage == "postgresql" else folder / "data"
    with connect(data, app=APP, in_process=True) as client:
        yield OrderDesk(folder, data, client)
