"""The commands and flags that the manual of 0.12.0 shows still work."""

from __future__ import annotations

import json
from typing import Any

import pytest

from release.command_line import commands, parse
from release.folders import FOLDERS, PINNED
from release.upgrade_steps import upgraded_command_line, upgraded_commands

LINES = (FOLDERS[PINNED] / "command_lines.txt").read_text(encoding="utf-8").splitlines()


def missing(then: dict[str, Any], now: dict[str, Any]) -> list[str]:
    """Commands, options and arguments that are gone, changed or newly required since `then`."""
    found = []
    for command, parameters in then.items():
        if command not in now:
            found.append(command)
            continue
        found += [
            f"{command}: {name} is required"
            for name, one in now[command].items()
            if one["required"]
            and name not in parameters
            and not any(fits(old, one) for old in parameters.values())
        ]
        for name, before in parameters.items():
            after = next((one for one in now[command].values() if fits(before, one)), None)
            if after is None:
                found.append(f"{command}: {' '.join(before['typed']) or name}")
    return found


def fits(before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Whether every valid use of one parameter is valid for the other."""
    return (
        set(before["typed"]) <= set(after["typed"])
        and after["required"] <= before["required"]
        and after["repeatable"] >= before["repeatable"]
        and after["values"] in {before["values"], -1}
        and (before["kind"], before["flag"]) == (after["kind"], after["flag"])
    )


def test_every_released_command_and_flag_exists() -> None:
    then = json.loads((FOLDERS[PINNED] / "commands.json").read_text(encoding="utf-8"))
    assert len(then) > 20
    assert missing(upgraded_commands(then), commands()) == []


@pytest.mark.parametrize(
    "change",
    [
        {"typed": ["--date"]},
        {"required": True},
        {"repeatable": False},
        {"values": 2},
        {"flag": True},
        {"kind": "argument"},
    ],
)
def test_a_changed_flag_is_detected(change: dict[str, Any]) -> None:
    flag = {
        "kind": "option",
        "typed": ["--set"],
        "flag": False,
        "repeatable": True,
        "required": False,
        "values": 1,
    }
    assert (
        missing(
            {"raytx up": {"setting": flag}},
            {"raytx up": {"more": flag | {"typed": ["--set", "-s"]}}},
        )
        == []
    )
    assert missing({"raytx up": {"setting": flag}}, {"raytx up": {"setting": flag | change}}) == [
        "raytx up: --set"
    ]
    assert missing({"raytx up": {"setting": flag}}, {"raytx up": {}}) == ["raytx up: --set"]
    assert missing({"raytx up": {}}, {}) == ["raytx up"]
    assert missing({"raytx up": {}}, {"raytx up": {"new": flag | {"required": True}}}) == [
        "raytx up: new is required"
    ]


@pytest.mark.parametrize("line", LINES)
def test_every_documented_command_line_parses(line: str) -> None:
    assert parse(upgraded_command_line(line))


@pytest.mark.parametrize("line", ["raytx up --shard 2", "raytx show", "raytx list --limit many"])
def test_a_wrong_command_line_does_not_parse(line: str) -> None:
    with pytest.raises(Exception, match=r"No such|Missing|valid"):
        parse(line)
