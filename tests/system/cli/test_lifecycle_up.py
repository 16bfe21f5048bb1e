"""Which app `raytx up` deploys if none is named, and what it says about that."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from raytx import App, connect
from raytx.cli.main import DEFAULT_APP, cli
from raytx.deploy import start_stop
from raytx.storage.place import Place
from system.deploy.in_process import inn
from system.deploy.small_deployment import SmallDeployment

NOTE = f"raytx: this is the example shop, {DEFAULT_APP}; to deploy your own app, give --app "


@pytest.fixture
def up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Run the command in an empty folder; the fake deployment leaves a record and exits at once."""

    def bring_up(place: Place, app_path: str, *_settings: Any, **_options: Any) -> Any:
        deployment = SmallDeployment(place.path, app=app_path)
        deployment.stop()
        return deployment.record, None

    def run(options: str, **environment: str) -> Any:
        result = CliRunner().invoke(cli, ["up", *options.split()], env=environment)
        assert result.exit_code == 0, result.stderr
        return result

    monkeypatch.setattr(start_stop, "bring_up", bring_up)
    monkeypatch.setattr("sys.path", [*sys.path])
    monkeypatch.delenv("RAYTX_DATA", raising=False)
    monkeypatch.chdir(tmp_path)
    return run


def test_new_data_gets_the_projects_app_and_existing_data_keeps_its_own(up) -> None:
    up("--data old")
    Path("pyproject.toml").write_text('[tool.raytx]\napp = "two_banks:app"')
    Path(".env").write_text("FROM_THE_FILE=1")
    results = [up(f"--json --data {data}") for data in ("old", "new")]
    apps = [json.loads(result.stdout)["app"] for result in results]
    assert apps == [DEFAULT_APP, "two_banks:app"]
    assert results[1].stderr == ""
    assert "FROM_THE_FILE" not in os.environ


def test_data_with_private_databases_is_pointed_out(up) -> None:
    up("")
    Path("raytx-data/postgres.created").touch()
    assert "private databases of `raytx dev`" in up("").stderr


@pytest.mark.parametrize(
    ("options", "environment"),
    [
        ("", {}),
        ("--data not/yet/there", {}),
        ("--data .", {}),
        ("--shards 2 --no-dashboard", {}),
        ("", {"RAYTX_DATA": "orders"}),
    ],
)
def test_only_the_first_start_mentions_the_example_shop(
    up: Callable[..., Any], options: str, environment: dict[str, str]
) -> None:
    assert NOTE in up(options, **environment).stderr
    assert up(options, **environment).stderr == ""


def test_the_note_about_the_example_shop_is_not_in_the_json(up: Callable[..., Any]) -> None:
    result = up("--json")
    assert json.loads(result.stdout)["app"] == DEFAULT_APP
    assert NOTE in result.stderr


@pytest.mark.parametrize("app", [DEFAULT_APP, "integration.bank_app:app"])
def test_an_explicit_app_is_remembered_and_causes_no_note(up: Callable[..., Any], app: str) -> None:
    for options in (f"--app {app} --json", "--json"):
        result = up(options)
        assert json.loads(result.stdout)["app"] == app
        assert result.stderr == ""


def test_an_app_that_cannot_be_imported_is_refused_with_the_reason(tmp_path: Path) -> None:
    local_app = App(services=inn.app.services, flows=inn.app.flows)
    connect(tmp_path, app=local_app, in_process=True).close()
    result = CliRunner().invoke(cli, ["up", "--data", str(tmp_path)])
    assert result.exit_code == 2
    assert "other programs cannot import it" in result.stderr
