"""Runs docs/examples/loyalty.mjs, a participant in Node."""

from __future__ import annotations

import base64
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright._impl._driver import compute_driver_executable

PROGRAM = Path(__file__).resolve().parents[2] / "docs" / "examples" / "loyalty.mjs"
# Playwright, which the console's tests need anyway, bundles its own Node.js.
BUNDLED_NODE = compute_driver_executable()[0]
NODE = shutil.which("node") or BUNDLED_NODE
OLD, NEW = (f"whsec_{base64.b64encode(byte * 32).decode()}" for byte in (b"o", b"n"))


@contextmanager
def loyalty(ledger: Path, secrets: str = OLD) -> Iterator[str]:
    """Run the participant; yields its URL."""
    process = subprocess.Popen(
        [NODE, PROGRAM, "0", ledger],
        env=os.environ | {"LOYALTY_SECRETS": secrets},
        stdout=subprocess.PIPE,
        text=True,
    )
    with process:
        try:
            yield process.stdout.readline().strip()
        finally:
            process.kill()
