"""A script that never closes its client still exits, whatever its deployment is doing."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from polling import WAIT_S

# Each script and each deployment is forked from one process that has imported raytx. A script exits
# through normal interpreter shutdown, and an alarm kills it if it hangs.
PROGRAM = """
import contextlib, gc, os, select, signal, sys, threading, time
import psutil
from raytx import IndefiniteError, connect
from raytx.client import outbox
from raytx.deploy import gateway_client
from raytx.storage.processes import open_pidfd
from signals import send_signal
from system.deploy.small_deployment import SmallDeployment

BOOKS = {"accounts": [{"account": "ann", "amount_minor": 1}]}

def deploy(data, embedded):
    reading, writing = os.pipe()
    if (pid := os.fork()) == 0:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        deployment = SmallDeployment(data, keeper=not embedded)
        if embedded:
            deployment.gateway._unused = lambda: os.kill(os.getpid(), signal.SIGTERM)
        os.write(writing, b"serves")
        signal.sigwait([signal.SIGTERM])
        deployment.stop()
        os._exit(0)
    os.close(writing)
    assert os.read(reading, 6)
    return pid

def end(number):
    ended = open_pidfd(supervisor)
    send_signal(supervisor, number)
    select.select([ended], [], [])

def stop():
    gateway_client.LEAVE_S_MAX = 0.05
    send_signal(supervisor, signal.SIGSTOP)
    # The supervisor's other threads keep answering until one thread has received the signal.
    while psutil.Process(supervisor).status() != psutil.STATUS_STOPPED:
        time.sleep(0.01)

def unanswered():
    return client.submit("open_books", BOOKS, key="wait")

def waits():
    with contextlib.suppress(IndefiniteError):
        unanswered().outcome()

outbox.HAND_OVER_S = 0.05
gc.freeze()
running = {}
for name, (embedded, text) in SCRIPTS.items():
    supervisor = deploy(name, embedded)
    if (script := os.fork()) == 0:
        signal.alarm(30)
        os.dup2(os.open(f"{name}.err", os.O_WRONLY | os.O_CREAT), 2)
        client = connect(name)
        assert client.submit("open_books", BOOKS).outcome().committed
        exec(text)
        sys.exit()
    running[name] = script, supervisor
for name, (script, supervisor) in running.items():
    print(os.waitstatus_to_exitcode(os.waitpid(script, 0)[1]), name)
    send_signal(supervisor, signal.SIGKILL)
    os.waitpid(supervisor, 0)
"""
# Whether the deployment is an embedded one, and the script's last lines
SCRIPTS = {
    "after down": (False, "end(signal.SIGTERM); unanswered()"),
    "supervisor killed": (False, "unanswered(); end(signal.SIGKILL)"),
    "supervisor stopped": (False, "stop(); unanswered()"),
    "open handles": (False, "handles = [unanswered() for _ in range(100)]"),
    "a thread waits": (
        False,
        "end(signal.SIGTERM); threading.Thread(target=waits, daemon=True).start()",
    ),
    "client dropped": (False, "end(signal.SIGTERM); unanswered(); del client; gc.collect()"),
    "uncaught exception": (False, "end(signal.SIGTERM); unanswered().outcome(0)"),
    "last user of an embedded one": (True, "unanswered()"),
    "embedded one ended": (True, "unanswered(); end(signal.SIGTERM)"),
    "embedded one killed": (True, "unanswered(); end(signal.SIGKILL)"),
    "embedded one stopped": (True, "stop(); unanswered()"),
}


@pytest.fixture(scope="module")
def ends(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[int, str]]:
    """Run all scripts at once; returns the exit code and the standard error of each."""
    where = tmp_path_factory.mktemp("scripts")
    ended = subprocess.run(
        [sys.executable, "-c", f"SCRIPTS = {SCRIPTS}\n{PROGRAM}"],
        cwd=where,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    lines = (line.split(" ", 1) for line in ended.stdout.splitlines())
    return {name: (int(code), (where / f"{name}.err").read_text()) for code, name in lines}


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_script_exits_after_its_last_line(ends: dict[str, tuple[int, str]], script: str) -> None:
    code, errors = ends[script]
    if script == "uncaught exception":
        assert code == 1
        assert errors.count("Traceback") == 1
        assert "E_PENDING" in errors
    elif script == "a thread waits":
        # The thread may or may not have begun to wait for its handle.
        assert code == 0
        assert "Traceback" not in errors
    else:
        assert (code, errors.count("\n")) == (0, 1), errors
        assert "1 of this client's requests may not have been accepted (wait)" in errors
