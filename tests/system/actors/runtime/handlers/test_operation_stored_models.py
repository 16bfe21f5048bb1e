"""The tests of `operation.py` that need processes, sockets or real time."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from raytx.values.codec import encode_plain
from unit.actors.runtime.tagged_models import Tagged

SETS = """
import sys
from datetime import date
from raytx.application.app import App
from raytx.values.codec import encode_plain
from unit.actors.runtime.tagged_models import Box, Tagged
words = {f"word-{n}" for n in range(9)}
days = {"a": {date(2027, 1, n) for n in range(1, 9)}}
tagged = Tagged(tags=words, days=days, numbers={64, 1, 8})
mixed = {"tagged": tagged, "more": frozenset(words)}
sent = [tagged, Box[Tagged](inside=tagged), {"tags": words}, mixed]
print([encode_plain(one).hex() for one in sent])
"""


def test_a_set_is_stored_identically_by_every_process():
    """Otherwise a resubmit, or a prepare after a restart, would look like a different request."""
    told = {
        subprocess.run(
            [sys.executable, "-c", SETS],
            capture_output=True,
            text=True,
            check=True,
            env={
                **os.environ,
                "PYTHONHASHSEED": str(seed),
                "PYTHONPATH": str(Path(__file__).parents[4]),
            },
        ).stdout
        for seed in (1, 2, 3)
    }
    assert len(told) == 1
    assert encode_plain(Tagged(tags=set(), numbers={64, 1, 8})) == encode_plain(
        # These sets are stored as earlier releases stored them.
        {"tags": [], "days": {}, "numbers": list({64, 1, 8})}
    )
