"""Runs Python as a user would, without the test run's environment."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from polling import WAIT_S


def run(where: Path, *arguments: str, fails: bool = False) -> list[str]:
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("RAY_", "PYTHONPATH"))
    }
    ended = subprocess.run(
        [sys.executable, *arguments],
        cwd=where,
        env=environment,
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert bool(ended.returncode) == fails, ended.stdout + ended.stderr
    return (ended.stderr if fails else ended.stdout).splitlines()
