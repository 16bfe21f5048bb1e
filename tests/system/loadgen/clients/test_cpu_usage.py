from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time

import pytest

from raytx.loadgen.clients.cpu_usage import Meter
from raytx.wire.statuses import read_status

BUSY = """
import sys, time
for line in sys.stdin:
    until_s = time.process_time() + float(line)
    while time.process_time() < until_s:
        pass
    print(flush=True)
"""


def status(name, pid, *, restarts=0, node=None, role="orchestrator"):
    return read_status(
        {
            "role": role,
            "name": name,
            "pid": pid,
            "node": node or socket.gethostname(),
            "restarts": restarts,
        }
    )


@pytest.fixture
def start():
    started = []

    def start():
        process = subprocess.Popen(
            [sys.executable, "-c", BUSY], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def work(process, cpu_s=0.1):
    process.stdin.write(f"{cpu_s}\n")
    process.stdin.flush()
    process.stdout.readline()


def test_cpu_since_the_start_is_counted_by_role(start):
    first = start()
    second = start()
    work(first)
    # Wait until the second process has started.
    work(second, 0.0)
    meter = Meter(lambda: [status("shard-0", first.pid), status("shard-1", second.pid)])
    work(first)
    work(second)
    usage = meter.stop()
    # Expect twice 0.1 s, excluding the CPU time used before the measurement began.
    assert 0.15 < usage.cpu_s["orchestrator"] < 0.28
    assert set(usage.cpu_s) == {"orchestrator", "client"}
    assert usage.restarts == 0
    assert usage.notes == []


def test_a_killed_process_keeps_its_samples_and_its_successor_is_added(start):
    process = start()
    statuses = [status("shard-0", process.pid, restarts=3)]
    meter = Meter(lambda: statuses)
    work(process, 0.2)
    meter.sample()
    process.kill()
    process.wait()
    statuses = [status("shard-0", None, restarts=None)]
    meter.sample()
    successor = start()
    statuses = [status("shard-0", successor.pid, restarts=4)]
    meter.sample()
    usage = meter.stop()
    assert usage.cpu_s["orchestrator"] > 0.15
    assert usage.restarts == 1
    assert usage.notes == [
        (
            "shard-0 was restarted: the CPU times include its startup, "
            "but not the last moments of the old process"
        )
    ]


def test_sampling_does_not_block_while_an_actor_is_down(start):
    process = start()
    successor = start()
    answer = threading.Event()
    asked = []

    def statuses():
        asked.append(threading.current_thread())
        if len(asked) == 1:
            return [status("shard-0", process.pid)]
        answer.wait(3)
        return [status("shard-0", successor.pid, restarts=1)]

    meter = Meter(statuses)
    process.kill()
    process.wait()
    for _ in range(3):
        meter.sample()
    assert not answer.is_set()
    assert meter.recovered == 0
    answer.set()
    until_s = time.monotonic() + 3
    while not meter.recovered and time.monotonic() < until_s:
        meter.sample()
        time.sleep(0.01)
    assert meter.recovered == 1
    usage = meter.stop()
    assert len(usage.deaths) == 1
    assert usage.restarts == 1
    # It asks at the start, once for the successor, and at the end.
    assert len(asked) == 3
    assert not asked[1].is_alive()


class StatusRequestError(Exception):
    pass


def test_a_failed_status_request_is_reported_to_the_sampler(start):
    process = start()
    answers = [[status("shard-0", process.pid)]]

    def answer_only_once():
        if not answers:
            raise StatusRequestError
        return answers.pop()

    meter = Meter(answer_only_once)
    process.kill()
    process.wait()
    meter.sample()
    with pytest.raises(StatusRequestError):
        meter.stop()


def test_cpu_measurement_can_stop_for_the_clients_while_it_continues_for_the_actors(start):
    """After the last outcome, the actors' CPU time counts, but this waiting process's does not."""
    process = start()
    meter = Meter(lambda: [status("shard-0", process.pid)])
    meter.end_clients()
    until_s = time.process_time() + 0.1
    while time.process_time() < until_s:
        pass
    work(process)
    meter.sample()
    usage = meter.stop()
    assert usage.cpu_s["client"] < 0.05
    assert usage.cpu_s["orchestrator"] > 0.02
    assert usage.deaths == []
    assert usage.notes == []


def test_actors_on_other_machines_are_listed_but_not_measured():
    meter = Meter(lambda: [status("shard-0", os.getpid(), node="elsewhere")])
    usage = meter.stop()
    assert set(usage.cpu_s) == {"client"}
    assert usage.notes == ["shard-0 runs on another node: its CPU is not counted"]
