"""A `multiprocessing` worker hands over its requests, although it runs no exit handlers."""

import subprocess
import sys

from polling import WAIT_S

PROGRAM = """
import multiprocessing, sys, threading, time
from concurrent.futures import ProcessPoolExecutor

def submit(key):
    client.submit("join", {}, key=key)

def submit_later(key):
    threading.Thread(target=lambda: (time.sleep(0.3), submit(key))).start()

def connect_and_submit(key):
    global client
    import raytx
    client = raytx.connect(sys.argv[1], start=False)
    submit(key)

def conflict(key):
    client.submit("join", {"number": 2}, key=key)

def run(method, work, key):
    worker = multiprocessing.get_context(method).Process(target=work, args=[key])
    worker.start()
    worker.join()

if __name__ == "__main__":
    run("forkserver", connect_and_submit, "forkserver")
    connect_and_submit("parent")
    run("fork", submit, "process")
    run("fork", submit_later, "thread")
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        pool.submit(submit, "executor")
    run("fork", conflict, "process")
"""


def test_a_worker_that_ends_normally_loses_no_submit(host, tmp_path, tmp_path_factory):
    program = tmp_path_factory.mktemp("program") / "consumer.py"
    program.write_text(PROGRAM)
    command = [sys.executable, "-W", "ignore::DeprecationWarning", program, tmp_path]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=True)
    keys = {found.key for found in host.transactions().answer()}
    assert keys == {"forkserver", "parent", "process", "thread", "executor"}
    assert "refused with E_KEY_CONFLICT (process)" in ended.stderr
