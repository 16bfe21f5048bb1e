"""A child's new thread may get the id of a thread that has ended in its parent."""

import subprocess
import sys

from polling import WAIT_S

PROGRAM = """
import ctypes, os, threading, time
from raytx.lending.concurrency.forks import notice_fork

ended = threading.Thread(target=int, daemon=True)
ended.start()
while len(os.listdir("/proc/self/task")) > 1:
    time.sleep(0.001)
# uWSGI forks like this, without Python's hooks.
if pid := ctypes.PyDLL(None).fork():
    raise SystemExit(os.waitpid(pid, 0)[1])
notice_fork()
release = threading.Event()
new = threading.Thread(target=release.wait, daemon=True)
new.start()
del ended
release.set()
new.join()
print("joined")
"""


def test_the_object_of_the_old_thread_does_not_detach_the_new_one():
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (done.stdout, done.stderr) == ("joined\n", "")
