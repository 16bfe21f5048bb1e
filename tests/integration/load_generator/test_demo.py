"""`raytx demo` as a user runs it: on Ray, with a killed shard."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from manual import block_with
from manual_shell import shows
from polling import WAIT_S

# Runs `raytx demo` with fewer orders, because the default 2,000 take half a minute.
DEMO = """
from raytx.cli.main import main
from raytx.loadgen import demo
demo.ORDERS = 400
main()
"""


def without_numbers(text):
    """Remove the figures, and the padding that depends on them."""
    return re.sub(r"[\d ]+", "", text)


@pytest.mark.needs_ray
def test_the_demo_kills_a_shard_and_passes_its_audit(tmp_path):
    ended = subprocess.run(
        [sys.executable, "-c", DEMO, "demo", "--data", tmp_path / "data"],
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    for text in (
        "kill -9",
        "after the kill",
        "audit ok",
        "out of stock",
        "400 placed in",
        "£0.00 on hold",
        "no caller got a wrong outcome",
    ):
        assert text in " ".join(ended.stdout.split())
    shown = re.sub(r"(?m)^\$ .*\n", "", block_with("raytx demo  "))
    assert shows(without_numbers(ended.stdout), without_numbers(shown)), ended.stdout
    assert "_minor" not in ended.stdout
    # Ray reports the killed actor on stderr, so stdout contains only the result.
    assert "raylet" not in ended.stdout
