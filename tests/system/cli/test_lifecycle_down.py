"""The parts of `raytx down` that need no Ray."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx import connect
from system.deploy.small_deployment import in_a_process


@pytest.mark.parametrize("options", [[], ["--drain"]])
def test_down_refuses_an_embedded_deployment_and_names_its_users(
    tmp_path: Path, options: list[str]
) -> None:
    with in_a_process(tmp_path / "data") as process:
        client = connect(tmp_path / "data")
        commands = build_cli("raytx.actors.shop:app")
        result = CliRunner().invoke(commands, ["down", "--data", str(tmp_path / "data"), *options])
        assert result.exit_code == 2
        assert result.stderr.startswith("error E_DATA_DIR_IN_USE: ")
        assert f"pid {os.getpid()}" in result.stderr
        assert process.poll() is None
        # This deployment stops when its standard input is closed, not when its last user leaves.
        client.deployment.wait_for_end = lambda: None  # type: ignore[method-assign]
        client.close()
