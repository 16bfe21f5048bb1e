"""Operators see why a step is failing before it is parked, and what a restore may have lost."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from raytx.cli.main import cli
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import Loss
from raytx.wire.records import Decided, Decision, Ended
from raytx.wire.statuses import read_status
from unit.console.site import BEGAN_MS, begun, transaction_id, write_log

FAILING = {
    "transaction": transaction_id(0),
    "step": "pay",
    "service": "payment",
    "attempts": 14,
    "code": "E_SERVICE_ERROR",
    "message": "the provider answered 503 for tok_visa",
}
CAUSE = "E_SERVICE_ERROR: the provider answered 503 for [redacted]"


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Transaction 0 has committed but is not finished, and transaction 1 has ended."""
    directory = DataDirectory(tmp_path / "data")
    decisions = [Decided(transaction_id(one), Decision.COMMIT, BEGAN_MS) for one in (0, 1)]
    write_log(directory, [begun(0), begun(1), *decisions, Ended(transaction_id(1), BEGAN_MS + 1)])
    statuses = [read_status({"name": "shard-0", "role": "orchestrator", "failing": [FAILING]})]
    for command in ("show", "transactions"):
        monkeypatch.setattr(f"raytx.cli.{command}.statuses_if_running", lambda _: statuses)

    def invoke(*words: str) -> str:
        result = CliRunner().invoke(cli, [*words, "--data", str(directory.path)])
        assert result.exit_code == 0, result.output
        return " ".join(result.stdout.split())

    return invoke


def test_show_has_the_attempts_and_the_error(run) -> None:
    words = ("show", transaction_id(0), "--app", "raytx.actors.shop:app")
    assert f"failing: step pay at payment failed in attempt 14: {CAUSE}" in run(*words)
    shown = json.loads(run(*words, "--json"))
    assert [(one["step"], one["attempts"]) for one in shown["failing"]] == [("pay", 14)]


def test_the_list_has_the_error(run) -> None:
    assert f"payment/pay is failing: {CAUSE}" in run("list")
    assert "failing" not in run("list", "--state", "committed")


def test_show_marks_a_transaction_that_was_open_at_a_restore(run, monkeypatch) -> None:
    loss = Loss(BEGAN_MS + 9_000, BEGAN_MS + 5_000, turns=0, decisions=0, is_counted=False)
    monkeypatch.setattr(DataDirectory, "losses", lambda _: [loss])
    shown = [run("show", transaction_id(one), "--app", "raytx.actors.shop:app") for one in (0, 1)]
    assert ["a failover or restore at" in text for text in shown] == [True, False]
