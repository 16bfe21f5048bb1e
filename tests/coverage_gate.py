"""Requires 100 % branch coverage of the core, ledger and log, and exits with 1 otherwise.

    nice python -m tests.coverage_gate

Runs the tests of these modules under coverage.py (extra `proof`) and lists the uncovered code. A
branch that no test can reach must be deleted, not excluded.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
COVERED = (
    *(f"orchestrator/{name}" for name in ("core/*", "definitions/*", "wire/*", "retry.py")),
    "actors/runtime/steps/ledger.py",
    "actors/runtime/batches/batch.py",
    "actors/runtime/stored_state/store.py",
    *(
        f"orchestrator/transaction_log/{name}.py"
        for name in ("append", "group_commit", "reader", "store", "verify")
    ),
    "orchestrator/storage/log_rows.py",
    *(
        f"orchestrator/storage/sqlite/{name}.py"
        for name in ("database", "disk_full", "high_water_mark", "migrations")
    ),
)
TIERS = ("unit", "system", "cpu")
FOLDERS = ("actors", "admin", "client", "deploy", "orchestrator")
SLOW = "hundred_thousand or do_not_need_a_stopped"


def main() -> int:
    folders = (ROOT / "tests" / tier / folder for tier in TIERS for folder in FOLDERS)
    tests = [str(folder) for folder in folders if folder.exists()]
    tests.append(str(ROOT / "tests" / "conformance"))
    with tempfile.TemporaryDirectory() as scratch:
        # Use the tracer that counts branches on every Python version.
        environment = {
            **os.environ,
            "COVERAGE_FILE": f"{scratch}/coverage",
            "COVERAGE_CORE": "ctrace",
        }
        coverage = (sys.executable, "-m", "coverage")
        ran = subprocess.run(
            [
                *coverage,
                "run",
                "-m",
                "pytest",
                "-p",
                "no:cacheprovider",
                "-m",
                "not slow",
                "-k",
                f"not ({SLOW})",
                *tests,
            ],
            cwd=ROOT,
            env=environment,
            check=False,
        )
        if ran.returncode:
            return ran.returncode
        return subprocess.run(
            [
                *coverage,
                "report",
                "--fail-under=100",
                "--show-missing",
                f"--include={','.join(COVERED)}",
            ],
            cwd=ROOT,
            env=environment,
            check=False,
        ).returncode


if __name__ == "__main__":
    sys.exit(main())
