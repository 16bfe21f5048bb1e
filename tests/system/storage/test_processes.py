"""Processes are signalled and awaited on a Python that lacks the pidfd functions."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

from child_processes import ChildProcess
from raytx.storage.processes import ask_to_end, identify, open_pidfd, wait_for_exit


@pytest.fixture(autouse=True)
def _without_pidfd_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


def test_a_process_gets_the_signal_and_its_exit_is_noticed() -> None:
    with ChildProcess(["/bin/cat"], stdin=subprocess.PIPE) as child:
        process = identify(child.pid)
        assert not wait_for_exit(process, 0)
        assert ask_to_end(process, 60)
    assert child.returncode == -signal.SIGTERM
    with pytest.raises(ProcessLookupError):
        open_pidfd(child.pid)


def test_the_descriptor_is_not_inherited() -> None:
    pidfd = open_pidfd(os.getpid())
    assert not os.get_inheritable(pidfd)
    os.close(pidfd)


def test_a_process_has_exited_if_a_thread_has_its_pid() -> None:
    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.get_native_id).result()
        assert wait_for_exit(replace(identify(os.getpid()), pid=thread, started=0), 0)
