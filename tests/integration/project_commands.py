"""Runs a `raytx` command in the folder of a project."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

RUN_S_MAX = 120.0


def raytx(data: Path, *arguments: str, expect: int = 0) -> dict:
    command = [sys.executable, "-m", "raytx.cli.main", *arguments, "--data", str(data), "--json"]
    done = subprocess.run(
        command, cwd=data.parent, capture_output=True, text=True, timeout=RUN_S_MAX, check=False
    )
    assert done.returncode == expect, (
        f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    )
    return json.loads(done.stdout or done.stderr.splitlines()[-1])
