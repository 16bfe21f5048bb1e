"""Runs `raytx load` or another command as a process."""

from __future__ import annotations

import sys

from forked_commands import run_command

COMMAND = [sys.executable, "-m", "raytx.cli.main"]


def raytx(*arguments):
    return run_command(*map(str, arguments))
