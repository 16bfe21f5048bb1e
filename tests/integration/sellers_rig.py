"""Runs the marketplace of `sellers_app`, and serves its console."""

import shlex
import shutil
from contextlib import contextmanager

from typer.testing import CliRunner

from integration.console_buttons import attached_site
from integration.sellers_app import Books, Sale
from polling import WAIT_S, until
from raytx import TransactionQuery, connect
from raytx.cli.main import cli

APP = "integration.sellers_app:app"


class SellersMarket:
    def __init__(self, folder, data=None):
        self.books = Books(folder)
        self.data = data or folder / "data"
        self.client = None

    @contextmanager
    def in_process(self):
        self.client = connect(self.data, app=APP, in_process=True)
        try:
            yield self
        finally:
            self.books.switch("slow", on=False)
            self.client._close_and_log(0)

    def restart(self):
        self.client._close_and_log(0)
        self.client = connect(self.data, app=APP, in_process=True)

    def restore(self):
        """Continue from the backup that `raytx backup DATA-backup` has made."""
        self.client._close_and_log(0)
        self.data = shutil.copytree(f"{self.data}-backup", f"{self.data}-new", symlinks=True)
        self.client = connect(self.data, app=APP, in_process=True)

    def console(self):
        return attached_site(self.client.deployment.place, APP)

    def run(self, command):
        words = [*shlex.split(command)[1:], "--data", str(self.data)]
        return " ".join(CliRunner().invoke(cli, words, env={"COLUMNS": "500"}).output.split())

    def start(self, seller, flow="sell", **fields):
        sale = Sale(folder=str(self.books.folder), seller=seller, **fields)
        self.client.start(flow, sale, key=seller).answer(WAIT_S)
        return self.found(seller).transaction

    def park(self, seller, code, **fields):
        transaction = self.start(seller, **fields)
        until(lambda: self.codes(seller), [code])
        return transaction

    def find(self, **filters):
        return self.client.transactions(TransactionQuery(limit=200, **filters)).answer(WAIT_S)

    def found(self, key):
        return self.find(key=key)[0]

    def codes(self, key):
        return [parked.code for parked in self.found(key).parked_steps]
