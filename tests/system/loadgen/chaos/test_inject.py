"""Finding processes and injecting faults, using the tests' own processes, disks and namespaces."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from chaos.modes.network import Drop, Network
from child_processes import ChildProcess
from polling import WAIT_S, until
from raytx.errors import DefiniteError
from raytx.loadgen.chaos.fault_plan import FaultKind, PlannedFault
from raytx.loadgen.chaos.find_processes import Targets, send
from raytx.loadgen.chaos.inject import FaultInjector, full_disk, injected, small_disk
from raytx.loadgen.chaos.recovery_times import await_recoveries
from raytx.storage.processes import identify, is_alive, wait_for_exit

HOLD = "import sys, time; f = open(sys.argv[1], 'a'); print('up', flush=True); time.sleep(600)"
SYNC = (
    "import os, sys, time; f = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)\n"
    "print('up', flush=True)\n"
    "sys.stdin.readline()\nfor n in range(1000):\n os.write(f, b'x')\n"
    " os.fdatasync(f)\n print(n + 1, flush=True)"
)
strace = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
root = pytest.mark.skipif(os.geteuid() != 0, reason="mounting and network namespaces are for root")


@contextmanager
def child(code, *arguments):
    process = subprocess.Popen(
        [sys.executable, "-c", code, *map(str, arguments)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    with process:
        try:
            assert process.stdout.readline() == "up\n"
            yield process
        finally:
            process.kill()


@contextmanager
def actor(data, name):
    """A process that writes to an actor's log file, which gets its name only after the start."""
    logs = data / "logs"
    logs.mkdir(exist_ok=True)
    waiting = logs / "unnamed"
    with child(HOLD, waiting) as process:
        waiting.rename(logs / f"{name}-{process.pid}.jsonl")
        yield identify(process.pid)


class Load:
    """A fake load that sees every actor serving at once, except the specified ones."""

    def __init__(self, silent=()):
        self.marked = []
        self.lives = 1
        self._silent = silent

    def watch_recovery(self, actor, at_ns):
        self.marked.append(actor)
        return len(self.marked) - 1

    def took_ms(self, mark, limit_s):
        return None if self.marked[mark] in self._silent else 1.0

    def ray_kill(self, actor):
        return 0

    def kill(self):
        return True

    def start(self):
        self.lives += 1


def injector_on(data, load):
    return FaultInjector(Targets(data), load, lambda: None, lambda _: None)


@pytest.mark.parametrize("spelling", ["project/../data", "link"])
def test_an_actor_is_found_however_its_directory_is_spelled(tmp_path, spelling):
    (tmp_path / "data/logs").mkdir(parents=True)
    (tmp_path / "project").mkdir()
    (tmp_path / "link").symlink_to("data")
    with actor(tmp_path / "data", "log") as process:
        assert Targets(tmp_path / spelling).actor("log") == process


def test_an_actor_is_identified_as_the_newest_process_with_its_log_file_open(tmp_path):
    targets = Targets(tmp_path)
    (tmp_path / "logs").mkdir()
    # This pid now belongs to an unrelated process.
    (tmp_path / "logs" / f"log-{os.getpid()}.jsonl").touch()
    assert targets.actor("log") is None
    with actor(tmp_path, "shard-1") as first:
        assert targets.actor("shard-1") == first
        assert targets.actor("shard") is None
        with actor(tmp_path, "shard-1") as second:
            assert sorted(targets.living_processes("shard-1"), key=lambda one: one.pid) == sorted(
                [first, second], key=lambda one: one.pid
            )
            assert targets.successor("shard-1", first, 5.0) == second
        assert targets.actor("shard-1") == first
    assert targets.actor("shard-1") is None
    assert targets.successor("shard-1", first, 0.05) is None


def test_kill_stop_and_resume_affect_only_the_chosen_process(tmp_path):
    load = Load(silent=("payment",))
    injector = injector_on(tmp_path, load)
    with actor(tmp_path, "log") as log, actor(tmp_path, "payment") as payment:
        [fault] = injector.inject(
            PlannedFault(number=1, kind=FaultKind.STOP, pause_ms=0, actors=("log",), hold_ms=50)
        )
        assert (fault.killed, fault.missed, fault.took_ms) == (False, False, 1.0)
        assert is_alive(log)
        faults = injector.inject(
            PlannedFault(number=2, kind=FaultKind.TOGETHER, pause_ms=0, actors=("log", "payment"))
        )
        assert [one.killed for one in faults] == [True, True]
        assert [one.took_ms for one in faults] == [1.0, None]
        assert wait_for_exit(log, WAIT_S)
        assert wait_for_exit(payment, WAIT_S)
    [fault] = injector.inject(
        PlannedFault(number=3, kind=FaultKind.KILL, pause_ms=0, actors=("log",))
    )
    assert fault.missed
    assert not fault.killed
    assert injector.faults[-1] is fault


def test_killing_an_actor_with_two_processes_kills_both(tmp_path):
    injector = injector_on(tmp_path, Load())
    with actor(tmp_path, "log") as first, actor(tmp_path, "log") as second:
        [fault] = injector.inject(
            PlannedFault(number=1, kind=FaultKind.KILL, pause_ms=0, actors=("log",))
        )
        assert fault.killed
        assert wait_for_exit(first, WAIT_S)
        assert wait_for_exit(second, WAIT_S)


def test_a_nested_kill_waits_for_the_successor(tmp_path):
    injector = injector_on(tmp_path, Load())
    faults = []
    with actor(tmp_path, "log") as first:
        striking = threading.Thread(
            target=lambda: faults.extend(
                injector.inject(
                    PlannedFault(
                        number=1, kind=FaultKind.NESTED, pause_ms=0, actors=("log",), times=2
                    )
                )
            )
        )
        striking.start()
        assert wait_for_exit(first, WAIT_S)
        with actor(tmp_path, "log") as second:
            assert wait_for_exit(second, WAIT_S)
            striking.join(WAIT_S)
    assert [(one.killed, one.waited, one.took_ms) for one in faults] == [
        (True, False, None),
        (True, True, 1.0),
    ]


def test_a_killed_driver_is_restarted(tmp_path):
    load = Load()
    [fault] = injector_on(tmp_path, load).inject(PlannedFault(1, FaultKind.DRIVER, 0))
    assert load.lives == 2
    assert load.marked == ["log"]
    assert fault.took_ms == 1.0


def test_healing_resumes_stopped_processes(tmp_path):
    injector = injector_on(tmp_path, Load())
    with actor(tmp_path, "log") as log:
        injector.heal()
        began_s = time.monotonic()
        injector.inject(
            PlannedFault(
                number=1, kind=FaultKind.STOP, pause_ms=60_000, actors=("log",), hold_ms=60_000
            )
        )
        assert time.monotonic() - began_s < 60, "neither the pause nor the hold is waited out"
        assert send(log, signal.SIGKILL)
        assert wait_for_exit(log, WAIT_S)
        assert not send(log, signal.SIGKILL)


def test_recovery_is_not_measured_for_services_that_act_only_after_the_commit(tmp_path):
    injector = injector_on(tmp_path, Load())
    load = Load()
    with actor(tmp_path, "notification"):
        faults = injector.inject(
            PlannedFault(number=1, kind=FaultKind.KILL, pause_ms=0, actors=("notification",))
        )
    await_recoveries(load, faults, lambda _: None)
    assert load.marked == []


@strace
def test_a_process_dies_at_the_chosen_sync(tmp_path):
    with child(SYNC, tmp_path / "file") as process:
        victim = identify(process.pid)
        with injected(victim, ("fsync", "fdatasync"), "signal=SIGKILL:when=5"):
            until(lambda: "TracerPid:\t0" not in Path(f"/proc/{victim.pid}/status").read_text())
            # Nothing shows when strace, having attached, begins to intercept calls.
            time.sleep(0.5)
            process.stdin.write("\n")
            process.stdin.flush()
            assert wait_for_exit(victim, WAIT_S)
        assert process.stdout.read().split() == ["1", "2", "3", "4"]


@root
def test_a_disk_is_filled_and_freed_again():
    with small_disk(8) as disk:
        with full_disk(disk) as taken:
            assert taken > 7 << 20
            with pytest.raises(OSError, match="No space left"):
                (disk / "more").write_bytes(b"x" * 8192)
        (disk / "more").write_bytes(b"x" * 8192)
        assert [path.name for path in disk.iterdir()] == ["more"]


def test_only_a_dedicated_test_disk_is_filled(monkeypatch, tmp_path):
    monkeypatch.setattr("raytx.loadgen.chaos.inject.FULL_BYTES_MAX", 1)
    with pytest.raises(DefiniteError, match="refusing to fill"), full_disk(tmp_path):
        pass
    assert list(tmp_path.iterdir()) == []


@root
@pytest.mark.skipif(shutil.which("ip") is None, reason="iproute2 is not installed")
def test_packets_are_dropped_one_way_or_both_ways():
    listen = (
        "import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(('', 9000))\n"
        "print('up', flush=True)\nwhile True: print(s.recv(9).decode(), flush=True)"
    )
    say = (
        "import socket, sys; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n"
        "s.sendto(sys.argv[2].encode(), (sys.argv[1], 9000))"
    )
    with Network(f"rtt{os.getpid() % 10_000}", 2) as net:
        heard = []
        for here, there in ((0, 1), (1, 0)):
            listener = [*net.command(there), sys.executable, "-c", listen]
            with ChildProcess(listener, stdout=subprocess.PIPE, text=True) as ear:
                assert ear.stdout.readline() == "up\n"
                for packets in (*Drop, None):
                    if packets is not None:
                        net.drop(1, packets)
                    subprocess.run(
                        [
                            *net.command(here),
                            sys.executable,
                            "-c",
                            say,
                            net.ip(there),
                            packets or "none",
                        ],
                        check=True,
                    )
                    net.restore(1)
                heard.append([ear.stdout.readline().strip(), ear.stdout.readline().strip()])
                ear.kill()
    assert heard == [["from", "none"], ["to", "none"]]
