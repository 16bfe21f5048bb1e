"""The tests of `data_directory.py` that need processes, sockets or real time."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import subprocess
import sys

import msgspec

from child_processes import ChildProcess
from polling import WAIT_S
from raytx.deploy.processes.leftovers import clean_up
from raytx.storage.processes import ProcessId, identify
from unit.storage.data_directory_fixtures import (
    code_of,
    directory,  # noqa: F401 - a fixture
    record_of,
)


def test_the_lock_is_released_when_its_process_is_killed(directory):
    script = f"""
import os, signal
from raytx.storage.data_directory import DataDirectory
DataDirectory({str(directory.path)!r}).lock()
print("held", flush=True)
signal.pause()
"""
    with ChildProcess([sys.executable, "-c", script], stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"held\n"
        assert f"process {holder.pid}" in code_of(directory.lock)[1]
        holder.kill()
        holder.wait()
        directory.lock().release()


def test_clean_up_kills_exactly_the_recorded_processes(directory):
    sleepers = [
        subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"]) for _ in range(2)
    ]
    mine, other = (identify(process.pid) for process in sleepers)
    dead = ProcessId("another boot", namespace="", pid=1, started=1)
    reused = msgspec.structs.replace(other, started=other.started - 1)
    directory.write_record(record_of(owner=dead, own_head=True, processes=[mine, reused]))
    assert clean_up(directory).state == "serving"
    assert sleepers[0].wait(WAIT_S) == -9
    assert sleepers[1].poll() is None
    assert directory.record().state == "stopped"
    assert clean_up(directory) is None
    sleepers[1].kill()
    sleepers[1].wait()


def test_clean_up_kills_processes_that_hold_files_of_the_head(directory, tmp_path):
    head = tmp_path / "raytx-head"
    head.mkdir()
    script = (
        "import signal, sys; f = open(sys.argv[1], 'w'); print('open', flush=True); signal.pause()"
    )
    names = ("worker-1.out", "python-core-driver-1.log")
    running = []
    for name in names:
        process = subprocess.Popen(
            [sys.executable, "-c", script, str(head / name)], stdout=subprocess.PIPE
        )
        assert process.stdout.readline() == b"open\n"
        running.append(process)
    worker, driver = running
    directory.write_record(
        record_of(
            owner=ProcessId("another boot", namespace="", pid=1, started=1),
            own_head=True,
            temp_dir=str(head),
        )
    )
    clean_up(directory)
    assert worker.wait(WAIT_S) == -9
    assert driver.poll() is None
    assert not head.exists()
    driver.kill()
    for process in running:
        process.wait()
        process.stdout.close()
