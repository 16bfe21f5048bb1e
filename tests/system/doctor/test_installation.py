"""`raytx doctor` checks what applies to the distributions that are installed."""

import json

import pytest
from typer.testing import CliRunner

from raytx.cli.main import cli

OF_RAY = {"ray", "dashboard", "sockets", "authentication"}


@pytest.mark.parametrize(
    ("installed", "has_ray", "health", "checks_ray"),
    [
        ({"raytx"}, True, None, True),
        ({"raytx"}, False, None, True),
        ({"raytx-slim"}, False, "ok", False),
        ({"raytx-slim"}, True, None, True),
        ({"raytx", "raytx-slim"}, True, "warn", True),
    ],
)
def test_the_checks_follow_the_installation(
    installed, has_ray, health, checks_ray, *, tmp_path, monkeypatch
):
    monkeypatch.setattr("raytx.doctor.installation.is_installed", installed.__contains__)
    monkeypatch.setattr("raytx.doctor.installation.has_ray", lambda: has_ray)
    done = CliRunner().invoke(cli, ["doctor", "--no-ray", "--json", "--data", str(tmp_path)])
    found = {one["check"]: one["health"] for one in json.loads(done.stdout)["checks"]}
    assert found.get("installation") == health
    assert found.keys() & OF_RAY == (OF_RAY if checks_ray else set())
    assert "memory" in found
