"""The tests of `event_log.py` that need processes, sockets or real time."""

from __future__ import annotations

import subprocess
import sys


def test_nothing_is_written_before_configuration():
    code = (
        "from raytx.telemetry.event_log import *; "
        "log_event('aborted', level='ERROR'); print(debug_enabled())"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"
    assert done.stderr == ""
