"""Commands suggested in messages can be pasted, because they include the given data directory."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from raytx.cli.main import cli
from raytx.cli.output import Typed, complete_commands


@pytest.fixture(autouse=True)
def _nothing_typed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Typed, "data", None)


@pytest.mark.parametrize(
    ("text", "completed"),
    [
        ("`raytx reload` deploys it", "`raytx reload --data my trips` deploys it"),
        (
            "`raytx down` and `raytx up`",
            "`raytx down --data my trips` and `raytx up --data my trips`",
        ),
        ("(`raytx list --state open`)", "(`raytx list --state open --data my trips`)"),
        ("stop it first (`raytx down --data other`)", "stop it first (`raytx down --data other`)"),
        ("`raytx test MODULE:FLOW` takes it", "`raytx test MODULE:FLOW` takes it"),
        ("the table `raytx`", "the table `raytx`"),
    ],
)
def test_recommended_commands_include_the_data_directory(
    text: str, completed: str, monkeypatch
) -> None:
    assert complete_commands(text) == text
    monkeypatch.setattr(Typed, "data", Path("my trips"))
    assert complete_commands(text) == completed.replace("my trips", "'my trips'")


def test_recommended_commands_repeat_only_the_options_that_were_typed(
    tmp_path: Path, monkeypatch
) -> None:
    CliRunner().invoke(cli, ["status", "--data", str(tmp_path)])
    assert Typed.data == tmp_path
    monkeypatch.setenv("RAYTX_DATA", str(tmp_path))
    CliRunner().invoke(cli, ["status"])
    assert Typed.data is None
