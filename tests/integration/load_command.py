"""Runs `raytx load` as a process."""

from __future__ import annotations

import subprocess
import sys

from polling import WAIT_S

COMMAND = [sys.executable, "-m", "raytx.cli.main"]


def raytx(*arguments, timeout_s=WAIT_S):
    return subprocess.run(
        [*COMMAND, *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
