"""What `--help` says about options."""

from __future__ import annotations

import pytest
from typer.testing import CliRunner

from raytx.cli.main import cli


@pytest.mark.parametrize("command", [[], ["up"], ["load"], ["load", "compare"]])
def test_the_help_shows_no_type_for_a_flag(command):
    shown = CliRunner().invoke(cli, [*command, "--help"], env={"COLUMNS": "200"}).output
    assert "Show this message" in shown
    assert "bool" not in shown.lower()
