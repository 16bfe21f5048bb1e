"""Crashes, restores and commands for the tests of operations."""

import json
from contextlib import contextmanager
from functools import partial

from starlette.testclient import TestClient
from typer.testing import CliRunner

from databases.banks import sql, transfer
from databases.dialects import OnPostgres, on
from polling import until
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.admin.audit.auditor import audit
from raytx.admin.data.backup import back_up
from raytx.admin.deployed import open_log
from raytx.admin.operator import Operator
from raytx.cli.main import cli
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.console.site import build_site
from raytx.deploy.in_process.host import Host
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.storage.engines import place_at
from raytx.wire.statuses import read_statuses
from skipped_calls import skip_lost_calls
from unit.console.site import FakeConnection

NOWHERE = OnPostgres.NOWHERE


async def purchase(tx):
    await tx.step("points.earn", 5)
    await tx.step("cards.charge", "card")
    return await transfer(tx, 10)


class Incidents:
    """Adds an operator's tools to a `BanksRig`, and makes its app importable for commands."""

    def __init__(self, rig, monkeypatch, folder) -> None:
        self.rig = rig
        self._patch = monkeypatch
        self._folder = folder
        monkeypatch.setattr("raytx.admin.deployed.load_app", lambda _: rig.app)

    @property
    def place(self):
        return place_at(self.rig.data)

    @property
    def operator(self):
        return Operator(self.rig.client)

    def command(self, *arguments, exit_code=0, as_json=True):
        more = ["--data", str(self.rig.data), *["--json"] * as_json]
        result = CliRunner().invoke(cli, [*arguments, *more], catch_exceptions=False)
        assert result.exit_code == exit_code, result.output
        return json.loads(result.stdout) if as_json else " ".join(result.output.split())

    def audit(self):
        return audit(self.rig.data, self.rig.app)

    def violations(self):
        return sorted(one.check.value for one in self.audit().examples)

    def stored(self, key="order"):
        with open_log(self.place) as log:
            return log.by_key(key)

    def await_parking(self):
        assert self.rig.client
        parked = []
        until(lambda: parked.extend(getattr(self.stored(), "parked", ())) or parked)
        return parked[0]

    def back_up(self):
        return back_up(self.place, self._folder / "backup", lambda *_: None)

    def restore(self):
        """The operator lists no lost order, so that only their receipts protect them."""
        self.kill()
        self.rig.resumes_sales = True
        self.rig.after_start.append(partial(skip_lost_calls, self._patch))
        self.rig.data = self._folder / "backup"

    def kill(self):
        with self._patch.context() as patch:
            patch.setattr(Host, "finish", lambda _: None)
            self.rig.stop()

    @contextmanager
    def stalled(self, *services, function=purchase):
        """Seal a purchase. These services miss its commit; without any, it stays undecided."""
        finish = DatabaseCore._finish
        with self._patch.context() as patch:
            patch.setattr(
                DatabaseCore,
                "_finish",
                lambda core, work: core.service in services or finish(core, work),
            )
            if not services:
                patch.setattr(FlowDriver, "_commit", lambda *_: None)
            handle = self.rig.submit(function, key="order")
            if services:
                until(lambda: (found := self.stored()) and found.decided)
            left = [int(name in services or not services) for name in ("east", "west")]
            until(lambda: self.rig.prepared() == left)
            self.rig.client.abandon(handle)
            yield self.stored().begun.transaction

    def roll_back_by_hand(self, url):
        sql(url, f"{on(url).ROLLBACK} {on(url).prepared(url)[0]}")

    def lose_decision(self, *services):
        """Restore a backup from the middle of a purchase whose commit these services missed."""
        commit = FlowDriver._commit
        with self._patch.context() as patch:
            patch.setattr(FlowDriver, "_commit", lambda *given: self.back_up() and commit(*given))
            with self.stalled(*services) as transaction:
                self.restore()
        return transaction

    def console(self, path):
        connection = FakeConnection()
        connection.attach(*read_statuses(self.rig.client.deployment.statuses()))
        site = build_site(Queries(self.place, ""), connection, Access())
        return TestClient(site, base_url="http://127.0.0.1:8300").get(path).raise_for_status().text
