"""The console's agent ends in silence when the console has ended before it."""

import socket
import subprocess
import sys
from contextlib import nullcontext

import pytest

from unit.deploy.small_deployment import in_a_process


@pytest.mark.parametrize("is_up", [True, False])
def test_a_console_that_ends_at_once_leaves_no_traceback(tmp_path, is_up):
    console, agent = socket.socketpair()
    console.close()
    command = [sys.executable, "-m", "raytx.orchestrator.console.ray_agent", str(tmp_path)]
    with agent, in_a_process(tmp_path, 1) if is_up else nullcontext():
        ended = subprocess.run(
            [*command, str(agent.fileno())],
            pass_fds=[agent.fileno()],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert (ended.returncode, ended.stderr) == (0 if is_up else 1, "")
