"""On Python 3.11, a finalizer that runs while a thread's stack is read can freeze the process."""

import subprocess
import sys

import pytest

from polling import WAIT_S

COLLECTS_WHILE_LOOKING = """
import gc, threading
from raytx.lending.concurrency.thread_stacks import stack_of
from raytx.lending.concurrency.turns import _is_waiting

thread = threading.current_thread()
for allocations in range(1, 30):
    gc.collect(0)
    garbage = [threading.local()]
    garbage.append(garbage)
    del garbage
    gc.set_threshold(allocations)
    {look}
    gc.set_threshold(700)
assert gc.isenabled()
"""


@pytest.mark.parametrize("look", ["stack_of(thread.ident)", "_is_waiting(thread)"])
def test_a_garbage_collection_cannot_deadlock_a_look_at_a_stack(look: str) -> None:
    program = COLLECTS_WHILE_LOOKING.format(look=look)
    subprocess.run([sys.executable, "-c", program], check=True, timeout=WAIT_S)
