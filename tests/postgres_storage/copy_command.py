"""Runs `raytx copy`."""

from typer.testing import CliRunner

from raytx.cli.main import cli


def copy(source, target, *more):
    done = CliRunner().invoke(cli, ["copy", str(source), str(target), "--json", *more])
    return done.exit_code, done.stderr if done.exit_code else done.stdout
