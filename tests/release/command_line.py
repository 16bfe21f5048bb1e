"""What can be typed behind `raytx`, as plain data.

With a Python that has a release installed, `python -m release.command_line COMMIT` stores it in the folder of that release.
"""

from __future__ import annotations

import json
import shlex
import sys
from typing import Any

import typer

from loadgen.cli import cli
from release.folders import FOLDERS

ROOT: Any = typer.main.get_command(cli)


def commands(command: Any = None, name: str = "raytx") -> dict[str, dict[str, Any]]:
    """Every command by what is typed, with its options and arguments."""
    command = command or ROOT
    found = {name: {parameter.name: _described(parameter) for parameter in command.params}}
    for word, inner in getattr(command, "commands", {}).items():
        found |= commands(inner, f"{name} {word}")
    return found


def _described(parameter: Any) -> dict[str, Any]:
    kind = parameter.param_type_name
    return {
        "kind": kind, "typed": sorted([*parameter.opts, *parameter.secondary_opts]) if kind == "option" else [],
        "flag": bool(getattr(parameter, "is_flag", False)), "repeatable": bool(getattr(parameter, "multiple", False)),
        "required": bool(parameter.required), "values": parameter.nargs}


def parse(line: str) -> dict[str, Any]:
    """What a command would be called with.

    Raises:
        Exception: typer's, if there is no such command or option, or a value does not fit.
    """
    command, words = ROOT, shlex.split(line)[1:]
    while words and words[0] in getattr(command, "commands", {}):
        command = command.commands[words.pop(0)]
    return dict(command.make_context(line, words).params)


if __name__ == "__main__":
    lines = [f"{json.dumps(name)}: {json.dumps(parameters)}" for name, parameters in commands().items()]
    (FOLDERS[sys.argv[1]] / "commands.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
