"""`in_process` in pyproject.toml changes the defaults of `raytx up` and `raytx doctor`."""

import json

import pytest
import typer
from typer.testing import CliRunner

from raytx.cli import lifecycle
from raytx.cli.main import cli

APP = "two_banks:app"
KEY = f'[tool.raytx]\napp = "{APP}"\nin_process = true\n'


@pytest.fixture
def up(tmp_path, monkeypatch):
    """Return how the command would start: in one process, inheriting, and with which app."""

    def choose(pyproject, *words):
        def record(_context, options, *_, **__):
            chosen.append((options.in_process, options.inherit, options.app))
            raise typer.Exit

        chosen = []
        (tmp_path / "pyproject.toml").write_text(pyproject)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(lifecycle, "_run_here", record)
        monkeypatch.setattr(lifecycle, "_start", record)
        done = CliRunner().invoke(cli, ["up", *words])
        assert done.exit_code == 0, done.output
        return (*chosen[0], "is ignored" in done.stderr)

    return choose


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ([], (True, False, APP)),
        (["--in-process", "--app", APP], (True, False, APP)),
        (["--inherit"], (True, True, APP)),
        (["--no-in-process"], (False, True, None)),
        (["--address", "auto"], (False, True, None)),
        (["--app", "other:app"], (False, True, "other:app")),
    ],
)
def test_the_key_applies_unless_an_option_says_otherwise(up, words, expected):
    assert up(KEY, *words) == (*expected, False)


@pytest.mark.parametrize(
    ("pyproject", "expected"),
    [
        (KEY + "mistake = 1", (True, False, APP, False)),
        (KEY.replace("true", "false"), (False, True, None, False)),
        ("[broken", (False, True, None, False)),
        (KEY.replace("true", '"yes"'), (False, True, None, True)),
        (KEY + "[broken", (False, True, None, True)),
    ],
)
def test_a_mistake_does_not_fail_the_command(up, pyproject, expected):
    assert up(pyproject) == expected


def test_the_doctor_starts_no_ray(tmp_path, monkeypatch):
    def checks(*words):
        done = CliRunner().invoke(cli, ["doctor", "--json", *words])
        return [one["check"] for one in json.loads(done.stdout)["checks"]]

    (tmp_path / "pyproject.toml").write_text(KEY)
    monkeypatch.chdir(tmp_path)
    assert checks() == checks("--no-ray", "--app", APP)
    assert not any("head" in check for check in checks())
