"""What `raytx test` takes from the project."""

import os
import sys
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from raytx.cli import project_testing
from raytx.cli.main import cli

BANK = "two_banks:app"


@pytest.fixture
def proved(tmp_path, monkeypatch):
    """Run the command up to the test itself, and return its output, setup and variables."""

    def run(*words):
        found = {}

        def prove(target, **options):
            found.update(options, variables=dict(os.environ))

        monkeypatch.setattr(project_testing, "prove", prove)
        with patch.dict(os.environ):
            result = CliRunner().invoke(cli, ["test", *words])
        assert result.exit_code == 0, result.output
        return found | {"output": result.output}

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.path", [*sys.path])
    return run


def test_a_target_without_tables_gets_the_variables_but_no_schema(proved, tmp_path):
    (tmp_path / "pyproject.toml").write_text("[tool.raytx]\nschema = 'missing'\nenv_file = '.env'")
    (tmp_path / ".env").write_text("CARD_KEY=sandbox")
    found = proved(BANK)
    assert found["variables"]["CARD_KEY"] == "sandbox"
    assert found["setup"].schema is None
    assert found["setup"].postgres is None


def test_a_target_needs_neither_the_extra_nor_a_valid_project(proved, tmp_path, monkeypatch):
    (tmp_path / "pyproject.toml").write_text("[")
    (tmp_path / ".env").write_text("CARD_KEY=sandbox")
    monkeypatch.setitem(sys.modules, "dotenv.main", None)
    output = proved(BANK)["output"]
    assert "pyproject.toml is ignored" in output
    assert "raytx[dev]" in output
