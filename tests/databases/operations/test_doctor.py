"""What an operator is told about a database: before the first deploy, and after a migration."""

import json
import os

import pytest
from typer.testing import CliRunner

from databases.banks import sql, transfer
from databases.incidents import NOWHERE
from polling import until
from raytx.cli.main import cli

pytestmark = pytest.mark.each_dialect


@pytest.fixture
def doctor(rig, monkeypatch):
    monkeypatch.setattr("raytx.cli.doctor.load_app", lambda _: rig.app)
    monkeypatch.setattr("raytx.cli.doctor.examine", lambda *_, **__: [])

    def run(check):
        words = ["doctor", "--no-ray", "--json", "--data", str(rig.data), "--app", "banks:app"]
        checks = json.loads(CliRunner().invoke(cli, words).stdout)["checks"]
        return [(one["health"], one["found"]) for one in checks if one["check"] == check]

    return run


@pytest.mark.postgres_only
def test_every_database_is_checked_before_the_first_deploy_and_left_unchanged(rig, doctor):
    assert [health for health, _ in doctor("database east") + doctor("database west")] == ["ok"] * 2
    assert sql(rig.urls[0], "SELECT to_regclass('raytx_receipts')") is None
    rig.server.sql("CREATE ROLE guest LOGIN")
    sql(rig.urls[1], "REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    rig.west.url = f"{rig.urls[1]}&user=guest"
    rig.east.url = NOWHERE
    ((east, _),) = doctor("database east")
    ((west, found),) = doctor("database west")
    assert east == "bad"
    assert west == "bad"
    assert "raytx_receipts" in found


@pytest.mark.parametrize(("each", "health"), [(32, "ok"), (33, "warn")])
@pytest.mark.postgres_only
def test_the_slots_of_one_server_are_added_up(rig, doctor, each, health):
    rig.east.connections_max = rig.west.connections_max = each
    ((found, text),) = doctor("prepared slots")
    assert found == health
    assert f"has 64, and needs {2 * each}: {each} for east + {each} for west" in text


def test_a_dropped_table_of_receipts_is_named_with_the_way_back(rig, ops, doctor):
    def advice():
        return " ".join(one["what"] for one in ops.command("status")["advice"])

    rig.run(transfer, 1)
    rig.stop()
    assert rig.client
    sql(rig.urls[0], "DROP TABLE raytx_receipts")
    until(lambda: "raytx_receipts was dropped" in advice())
    for text in (
        advice(),
        doctor("database east")[-1][1],
        ops.command("settle", exit_code=1, as_json=False),
    ):
        assert "raytx_receipts was dropped" in text
        assert "raytx settle --accept-loss east" in text
    ops.command("settle", "--accept-loss", "east")
    assert rig.run(transfer, 1).value == [102, 98]
    assert ops.violations() == []


@pytest.mark.postgres_only
def test_a_table_that_lacks_only_its_latest_receipts_has_lost_commits(rig, ops):
    rig.run(transfer, 1)
    rig.run(transfer, 1)
    rig.stop()
    sql(
        rig.urls[0],
        "DELETE FROM raytx_receipts WHERE number > (SELECT min(number) FROM raytx_receipts)",
    )
    text = ops.command("settle", exit_code=1, as_json=False)
    assert "'east' has lost commits" in text
    assert "dropped" not in text


@pytest.mark.parametrize("url", [None, "", lambda: os.environ["UNSET_URL"], "no-url"])
@pytest.mark.postgres_only
def test_every_database_needs_a_valid_url(rig, doctor, url):
    rig.east.url = url
    assert [found for found, _ in doctor("database east")] == ["bad"]
