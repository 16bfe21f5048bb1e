"""What can be typed behind `raytx`, as plain data.

With a Python that has a release installed, this stores the commands, flags and command lines that its manual shows in
the folder of that release:

    python -m release.command_line COMMIT PATH_OF_ITS_CHECKOUT
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from pathlib import Path
from typing import Any

import typer

from raytx.cli.main import cli
from release.folders import FOLDERS
from release.shown import code_of, pages_of

ROOT: Any = typer.main.get_command(cli)


def commands(command: Any = None, name: str = "raytx") -> dict[str, dict[str, Any]]:
    """Every command by what is typed, with the options and arguments that its help lists."""
    command = command or ROOT
    offered = [parameter for parameter in command.params if not getattr(parameter, "hidden", False)]
    found = {name: {parameter.name: _described(parameter) for parameter in offered}}
    for word, inner in getattr(command, "commands", {}).items():
        found |= commands(inner, f"{name} {word}")
    return found


def _described(parameter: Any) -> dict[str, Any]:
    kind = parameter.param_type_name
    return {
        "kind": kind,
        "typed": sorted([*parameter.opts, *parameter.secondary_opts]) if kind == "option" else [],
        "flag": bool(getattr(parameter, "is_flag", False)),
        "repeatable": bool(getattr(parameter, "multiple", False)),
        "required": bool(parameter.required),
        "values": parameter.nargs,
    }


def parse(line: str) -> dict[str, Any]:
    """What a command would be called with.

    Raises:
        Exception: typer's, if there is no such command or option, or a value does not fit.
    """
    command, words = ROOT, shlex.split(line)[1:]
    while words and words[0] in getattr(command, "commands", {}):
        command = command.commands[words.pop(0)]
    return dict(command.make_context(line, words).params)


def shown_commands(checkout: Path) -> dict[str, dict[str, Any]]:
    """Every command with its arguments, and with those options that the manual shows."""
    flags = set(re.findall(r"(?<![\w-])--?[a-z][\w-]*", code_of(checkout)))
    found: dict[str, dict[str, Any]] = {}
    for command, parameters in commands().items():
        found[command] = {}
        for name, one in parameters.items():
            typed = sorted(flags.intersection(one["typed"]))
            if typed or one["required"] or one["kind"] == "argument":
                found[command][name] = one | {"typed": typed or one["typed"]}
    return found


def shown_lines(checkout: Path) -> list[str]:
    """The `raytx` commands in the manual's console blocks, without the shell's syntax around them."""
    typed = re.findall(r"(?m)^\$ (.*)", re.sub(r" \\\n +", " ", pages_of(checkout)))
    parts = (part for line in typed for part in re.split(r" +(?:&&?|\||#|2?>|<)(?: +|$)", line))
    found = (re.fullmatch(r"(?:\w+=\S+ )*(raytx .*)", part) for part in parts)
    return sorted({one[1] for one in found if one})


def store(release: str, checkout: Path) -> None:
    lines = [
        f"{json.dumps(name)}: {json.dumps(parameters)}"
        for name, parameters in shown_commands(checkout).items()
    ]
    (FOLDERS[release] / "commands.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
    (FOLDERS[release] / "command_lines.txt").write_text("\n".join(shown_lines(checkout)) + "\n")


if __name__ == "__main__":
    store(sys.argv[1], Path(sys.argv[2]))
