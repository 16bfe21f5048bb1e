"""The event loop of an app's external calls."""

import subprocess
import sys

# The child wakes its loop from a thread. A shared loop would leave the byte in the parent's socket
FORKED = """
import asyncio, os, select
from raytx.orchestrator.runtime.app_loop import call_with_app_loop, take_app_loop

parents = call_with_app_loop(asyncio.get_event_loop)
if os.fork() == 0:
    loop = take_app_loop()
    loop.call_soon_threadsafe(print)
    os._exit(loop is not asyncio.get_event_loop())
print(os.wait()[1], select.select([parents._selector], [], [], 0)[0])
"""


def test_a_forked_worker_does_not_share_the_loop_of_its_parent():
    ended = subprocess.run(
        [sys.executable, "-c", FORKED], capture_output=True, text=True, check=True
    )

    assert ended.stdout == "0 []\n"
