"""Corrections to the `--help` that Typer writes."""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup


class PlainFlags(TyperGroup):
    """A root command whose flags show no type: `<bool>` would suggest that they take a value."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """See `TyperGroup.parse_args`."""
        _hide_flag_types(self, ctx)
        return super().parse_args(ctx, args)


def _hide_flag_types(command: Any, context: Any) -> None:
    for parameter in command.get_params(context):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for inner in getattr(command, "commands", {}).values():
        _hide_flag_types(inner, context)
