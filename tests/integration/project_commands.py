"""Runs a `raytx` command in the folder of a project."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from forked_commands import run_command


def raytx(data: Path, *arguments: str, expect: int = 0) -> dict:
    return result_of(run_command(*arguments, "--data", data, "--json", cwd=data.parent), expect)


def result_of(done: subprocess.CompletedProcess[str], expect: int) -> dict:
    assert done.returncode == expect, (
        f"{done.args}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    )
    return json.loads(done.stdout or done.stderr.splitlines()[-1])
