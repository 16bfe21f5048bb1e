"""Data moves between the in-process mode and Ray, even after kills."""

import json

import pytest
from typer.testing import CliRunner

from chaos.program_kills import APP, BOOKS, lost_outcomes, run
from polling import WAIT_S
from raytx import connect
from raytx.cli.main import cli


@pytest.mark.needs_ray
def test_no_outcome_is_lost_when_kills_alternate_between_the_modes(tmp_path):
    result = run(str(tmp_path), ["in-process", "ray"], kills=3, seed=2)
    assert result["ok"], result


def test_a_lost_or_changed_outcome_is_found(tmp_path):
    with connect(tmp_path, app=APP, in_process=True) as client:
        transaction = client.submit("open_books", BOOKS, key="books").outcome(WAIT_S).transaction
        assert lost_outcomes(client, {"books": [transaction, "COMMITTED"]}) == []
        wrong = {"books": [transaction, "ABORTED"], "missing": [transaction, "COMMITTED"]}
        assert lost_outcomes(client, wrong) == ["books", "missing"]


def test_a_load_runs_in_process_but_without_chaos(tmp_path):
    command = ["load", "--in-process", "--orders", "20", "--data", str(tmp_path), "--json"]
    result = json.loads(CliRunner().invoke(cli, command).stdout)
    assert (result["ok"], result["committed"], result["settings"]["in_process"]) == (True, 20, True)
    refused = CliRunner().invoke(cli, [*command, "--chaos", "usual"])
    assert refused.exit_code == 2
    assert "drop --in-process" in refused.output


def test_the_demo_runs_in_process(monkeypatch):
    monkeypatch.setattr("raytx.loadgen.demo.ORDERS", 400)
    result = CliRunner().invoke(cli, ["demo", "--in-process"])
    assert result.exit_code == 0, result.output
    assert "shard-0 answered a new order" in result.output
