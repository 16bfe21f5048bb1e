"""`raytx doctor` does not pass over a project's app in silence."""

import json

import pytest
from typer.testing import CliRunner

from raytx.cli.main import cli

PROJECT = '[tool.raytx]\napp = "raytx.actors.shop:app"\n'


@pytest.mark.parametrize(
    ("pyproject", "options", "remedies"),
    [
        (PROJECT, [], ["add --app raytx.actors.shop:app"]),
        (PROJECT, ["--app", "raytx.actors.shop:app"], []),
        ("", [], []),
        ("[tool.raytx", [], []),
    ],
)
def test_an_unchecked_app_is_named(pyproject, options, remedies, tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.cli.doctor.examine", lambda *_, **__: [])
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text(pyproject)
    done = CliRunner().invoke(cli, ["doctor", "--no-ray", "--json", *options])
    assert done.exit_code == 0
    checks = json.loads(done.stdout)["checks"]
    assert [one["do"] for one in checks if one["check"] == "app"] == remedies
