"""Runs Python as a user would, without the test run's environment."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil

from forked_commands import run_command
from polling import WAIT_S
from raytx.storage.data_directory import DataDirectory
from raytx.storage.processes import identify, wait_for_exit
from signals import send_signal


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
    return _lines_of(ended, fails=fails)


def run_raytx(where: Path, *words: object, fails: bool = False) -> list[str]:
    """Like `run`, for a `raytx` command that needs no new interpreter."""
    return _lines_of(run_command(*map(str, words), cwd=where), fails=fails)


def _lines_of(ended: subprocess.CompletedProcess[str], *, fails: bool) -> list[str]:
    assert bool(ended.returncode) == fails, ended.stdout + ended.stderr
    return (ended.stderr if fails else ended.stdout).splitlines()


def kill_deployment(data):
    record = DataDirectory(data).running()
    children = psutil.Process(record.owner.pid).children(recursive=True)
    processes = [
        record.guardian,
        record.owner,
        *record.processes,
        *(identify(one.pid) for one in children),
    ]
    for process in filter(None, processes):
        with suppress(ProcessLookupError):
            send_signal(process, signal.SIGKILL)
    assert all(wait_for_exit(process, WAIT_S) for process in filter(None, processes))
