"""Every command's help explains it and has a valid example, and shell completion works."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from raytx.cli import command_list
from raytx.cli.main import cli

COMMANDS = typer.main.get_command(cli).commands  # type: ignore[attr-defined]
OPTION = re.compile(r"--[a-z][a-z-]+")


def about(command) -> str:
    return (command.callback.__doc__ if command.name == "load" else command.help) or ""


def wrong_example(name: str, text: str, known: set[str]) -> str:
    """Return the problem with the example in a help text, or "" if there is none."""
    found = re.search(rf"Example: raytx {name}\b(.*)", text)
    if found is None:
        return "no example"
    unknown = set(OPTION.findall(found[1])) - known
    return f"unknown {sorted(unknown)}" if unknown else ""


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_every_command_has_help_with_valid_examples(name: str) -> None:
    command = COMMANDS[name]
    text = about(command)
    known = {
        option
        for parameter in command.params
        for option in (*parameter.opts, *parameter.secondary_opts)
    }
    assert wrong_example(name, text, known) == ""
    assert text.splitlines()[0].endswith("."), "the first line is a sentence"
    assert [p.name for p in command.params if not getattr(p, "help", None)] == [], (
        "every option says what it is"
    )


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_the_list_of_commands_has_the_first_line_of_each_help(name: str) -> None:
    assert command_list.COMMANDS[name].summary == COMMANDS[name].help.splitlines()[0]


def test_a_wrong_example_is_found() -> None:
    assert wrong_example("top", "Shows it.", {"--once"}) == "no example"
    assert wrong_example("top", "Example: raytx top --twice", {"--once"}) == "unknown ['--twice']"
    assert wrong_example("top", "Example: raytx top --once", {"--once"}) == ""


@pytest.mark.parametrize("name", ["", *sorted(COMMANDS)])
def test_the_short_option_h_prints_the_help(name: str) -> None:
    result = CliRunner().invoke(cli, [*name.split(), "-h"], prog_name="raytx")
    assert result.exit_code == 0
    assert f"Usage: raytx {name}" in result.stdout


def complete(shell: str, line: str) -> str:
    """Call the command as the completion script of a shell does."""
    variables = {
        "_RAYTX_COMPLETE": f"complete_{shell}",
        "COMP_WORDS": line,
        "COMP_CWORD": str(line.count(" ")),
        "_TYPER_COMPLETE_ARGS": line,
        "_TYPER_COMPLETE_FISH_ACTION": "get-args",
    }
    return CliRunner().invoke(cli, prog_name="raytx", env=variables).stdout


@pytest.mark.parametrize(
    ("shell", "offer"), [("bash", r"^(\S+)$"), ("zsh", r'"([^" ]+)":'), ("fish", r"^(\S+)\t")]
)
@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("raytx res", {"resolve", "resume"}),
        ("raytx list --s", {"--state", "--service", "--since", "--sleeping"}),
        ("raytx cancel --data orders --dr", {"--dry-run"}),
        ("raytx up --no-", {"--no-dashboard", "--no-in-process", "--no-inherit"}),
        ("raytx chaos --failo", {"--failovers"}),
    ],
)
def test_shell_completion_works(shell: str, offer: str, line: str, offered: set[str]) -> None:
    assert set(re.findall(offer, complete(shell, line), re.MULTILINE)) == offered


@pytest.mark.parametrize(
    ("shell", "script"),
    [
        ("bash", ".bash_completions/raytx.sh"),
        ("zsh", ".zfunc/_raytx"),
        ("fish", ".config/fish/completions/raytx.fish"),
    ],
)
def test_completion_is_installed(
    shell: str, script: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("shellingham.detect_shell", lambda: (shell, shell))
    assert CliRunner().invoke(cli, ["--install-completion"], prog_name="raytx").exit_code == 0
    assert f"_RAYTX_COMPLETE=complete_{shell}" in (tmp_path / script).read_text()
