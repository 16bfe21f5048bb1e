"""The command line, built once per app, because building it takes longer than most commands."""

from functools import cache

from raytx.cli import commands

build_cli = cache(commands.build_cli)
