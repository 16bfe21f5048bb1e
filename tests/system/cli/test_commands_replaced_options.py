"""An option that the previous release had fails with its remedy."""

from typer.testing import CliRunner

from raytx.cli.main import cli


def test_the_error_about_load_flow_names_the_remedy():
    result = CliRunner().invoke(cli, ["load", "--flow"])
    assert result.exit_code == 2
    assert "leave it out" in " ".join(result.output.replace("│", " ").split())


def test_another_command_keeps_an_option_of_the_same_name():
    assert CliRunner().invoke(cli, ["list", "--flow", "order", "--help"]).exit_code == 0
