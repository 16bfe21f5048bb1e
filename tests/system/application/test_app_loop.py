"""The event loop of an app's external calls."""

import asyncio
import subprocess
import sys

from raytx.application.app_loop import call_with_app_loop

# The child wakes its loop from a thread. With a shared loop, the wake-up byte would go to the
# parent's socket.
FORKED = """
import asyncio, os, select
from raytx.application.app_loop import call_with_app_loop, take_app_loop

parents = call_with_app_loop(asyncio.get_event_loop)
if os.fork() == 0:
    loop = take_app_loop()
    loop.call_soon_threadsafe(print)
    os._exit(loop is parents)
print(os.wait()[1], select.select([parents._selector], [], [], 0)[0])
"""


def test_a_forked_worker_does_not_share_the_loop_of_its_parent():
    ended = subprocess.run(
        [sys.executable, "-c", FORKED], capture_output=True, text=True, check=True
    )

    assert ended.stdout == "0 []\n"


async def test_an_app_may_call_asyncio_run_while_a_task_imports_it():
    """Python 3.14 tracks the current task per thread instead of per loop."""
    task = asyncio.current_task()

    assert call_with_app_loop(lambda: asyncio.run(asyncio.sleep(0, "ran"))) == "ran"
    assert asyncio.current_task() is task
