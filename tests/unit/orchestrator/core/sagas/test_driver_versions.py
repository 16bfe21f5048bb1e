"""Transactions keep their saga's version through restarts, with the real log and store."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, override

from integration import versions_app
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.admin.audit.auditor import audit
from raytx.admin.timeline.history import timeline
from raytx.application.app import App
from raytx.definitions.definition import decode_plain
from raytx.orchestrator.core.effects import Effects
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.wire.messages import Command, OutcomeStatus
from unit.actors.shop.shop_in_process import Shop


class Gated(Shop):
    """A deployment whose services block in an external call until the gate opens."""

    opened = False

    @override
    def _call(self, service: str, commands: list[Command]) -> Effects:
        works = [
            Work(command, "shard-0", "open") if self.opened else Work(command, "shard-0")
            for command in commands
        ]
        outcomes = self.runners[service].run(works, Retention(), self.now_ms)
        return self.core.receive(
            [one.reply for one in outcomes if one.reply is not None], self.now_ms
        )

    def settle(self) -> None:
        """Let time pass until all retries have been sent."""
        for _ in range(40):
            self.now_ms += 1_000
            self.run(self.core.tick(self.now_ms))


@contextmanager
def running(path: Path, app: App, incarnation: str) -> Iterator[Gated]:
    deployment = Gated(path, app, incarnation)
    try:
        yield deployment
    finally:
        deployment.close()


def found(path: Path, **query: Any) -> list[tuple[str, int, str, bool]]:
    with closing(LogReader(SqliteLogSnapshot(path / "log" / "log.sqlite"))) as log:
        return sorted(
            (one.key, one.version, one.state, one.parked)
            for one in log.find(TransactionQuery(**query))
        )


def test_each_version_finishes_under_its_own_definition(tmp_path: Path, occurred: Any) -> None:
    with running(tmp_path, versions_app.old, "a") as first:
        assert first.submit("one", "book", {"gate": "g"}) is None
    # The new transaction begins with the newest version, while the older one continues.
    with running(tmp_path, versions_app.both, "b") as second:
        assert second.submit("two", "book", {"gate": "g", "colour": "red"}) is None
        assert found(tmp_path) == [("one", 1, "preparing", False), ("two", 2, "preparing", False)]
    # The first version is no longer deployed, so its transaction is parked instead of dropped or
    # run.
    with running(tmp_path, versions_app.new, "c") as third:
        third.opened = True
        third.settle()
        assert found(tmp_path) == [("one", 1, "preparing", True), ("two", 2, "committed", False)]
        (parked,) = _shown(tmp_path, versions_app.new, "one")["parked"]
        assert parked["code"] == "E_UNKNOWN_SAGA"
        assert parked["message"] == "flow 'book' version 1 is not in the deployed app"
    with running(tmp_path, versions_app.both, "d") as fourth:
        fourth.opened = True
        fourth.settle()
    assert found(tmp_path, state="open") == []
    assert [(key, state) for key, _, state, _ in found(tmp_path)] == [
        ("one", "committed"),
        ("two", "committed"),
    ]
    results = {
        key: {
            step["step"]: step["result"]
            for step in _shown(tmp_path, versions_app.both, key)["steps"]
        }
        for key in ("one", "two")
    }
    assert results == {
        "one": {"text": {"what": "plain text"}},
        "two": {"text": {"what": "red text"}, "cover": {"what": "red cover"}},
    }
    assert audit(tmp_path, versions_app.both).ok
    occurred("deploy_with_open_transactions")


def test_transactions_of_a_version_continue_once_it_is_deployed_again(tmp_path: Path) -> None:
    with running(tmp_path, versions_app.old, "a") as first:
        first.submit("one", "book", {"gate": "g"})
    with running(tmp_path, versions_app.new, "b") as second:
        second.settle()
    assert found(tmp_path, parked=True) != []
    with running(tmp_path, versions_app.both, "c") as third:
        third.opened = True
        third.settle()
    assert found(tmp_path, parked=True) == []


def test_new_transactions_always_run_the_highest_version(tmp_path: Path) -> None:
    with running(tmp_path, versions_app.both, "a") as deployment:
        deployment.opened = True
        outcome = deployment.submit("k", "book", {"gate": "g", "colour": "red"})
        assert outcome is not None
        assert outcome.status is OutcomeStatus.COMMITTED
        assert {one.step: decode_plain(one.result)["what"] for one in outcome.results} == {
            "text": "red text",
            "cover": "red cover",
        }


def _shown(path: Path, app: App, key: str) -> dict[str, Any]:
    with closing(LogReader(SqliteLogSnapshot(path / "log" / "log.sqlite"))) as log:
        (one,) = [one for one in log.find(TransactionQuery()) if one.key == key]
    return timeline(path, app, one.transaction).to_json()
