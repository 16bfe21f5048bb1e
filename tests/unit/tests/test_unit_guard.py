"""The guard refuses every way of starting a process or opening a socket."""

import asyncio
import multiprocessing
import os
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

import unit_guard


def on_socket(method: str) -> None:
    with socket.socket(socket.AF_UNIX) as opened:
        getattr(opened, method)("socket")


ATTEMPTS = {
    "Popen.__init__": lambda: subprocess.run([sys.executable, "-V"], check=True),
    "os.system": lambda: os.system("true"),
    "os.fork": lambda: os.fork() or os._exit(0),
    "BaseProcess.start": lambda: multiprocessing.get_context("spawn").Process().start(),
    "socket.bind": lambda: on_socket("bind"),
    "socket.connect": lambda: on_socket("connect"),
}


@pytest.mark.parametrize("call", ATTEMPTS)
def test_a_process_or_socket_fails_the_test(call, forbidden_calls, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(pytest.fail.Exception, match=f"{call}: move it to tests/system"):
        ATTEMPTS[call]()
    assert forbidden_calls.pop() == call


def test_a_refusal_that_the_test_catches_fails_its_teardown(forbidden_calls) -> None:
    with suppress(BaseException):
        ATTEMPTS["os.system"]()
    with pytest.raises(pytest.fail.Exception, match=r"os\.system"):
        list(unit_guard.forbidden_calls.__wrapped__())
    forbidden_calls.clear()


def test_event_loops_and_threads_are_allowed() -> None:
    assert asyncio.run(asyncio.to_thread(int, "7")) == 7
