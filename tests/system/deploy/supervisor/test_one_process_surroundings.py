"""`raytx up --in-process` shares its output, signals and descriptors with the app's code."""

import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from child_processes import ChildProcess
from containers import NEW_CONTAINER, needs_containers
from polling import WAIT_S, until
from raytx import connect
from raytx.deploy.start_stop import bring_down
from raytx.loadgen.chaos.ray_cluster import free_port
from raytx.storage.engines import place_at
from signals import send_signal

APP = Path(__file__).with_name("unruly_app.py")
HOST = "127.0.0.1"


class UnrulySite(ExitStack):
    """Nobody reads the process's output after the first line of its result."""

    def up(self, data, *options, inside=()):
        command = [*inside, sys.executable, "-m", "raytx.cli.main", "up", "--in-process"]
        command += ["--data", str(data), "--app", f"{APP.stem}:app", *options]
        process = ChildProcess(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        self.enter_context(process)
        self.callback(send_signal, process, signal.SIGKILL)
        assert process.stdout.readline(), process.stderr.read()
        self.client = self.enter_context(connect(data, start=False))
        return process

    def up_as_replica(self, data, *options, inside=()):
        self.port = free_port(HOST)
        return self.up(data, "--listen", f"{HOST}:{self.port}", *options, inside=inside)

    def do(self, chore):
        outcome = self.client.submit("do", {"name": chore}).outcome(WAIT_S)
        assert outcome.committed, outcome
        return outcome.value

    def fork(self, process):
        self.do("fork")
        (child,) = psutil.Process(process.pid).children()
        self.callback(_kill, child)
        return child


def _kill(process):
    with suppress(ProcessLookupError):
        send_signal(process, signal.SIGKILL)


def _is_over(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.fixture
def site(tmp_path, monkeypatch):
    code = tmp_path / "code"
    code.mkdir()
    shutil.copy(APP, code)
    monkeypatch.chdir(code)
    monkeypatch.setattr(sys, "path", [str(code), *sys.path])
    with UnrulySite() as made:
        yield made
    sys.modules.pop(APP.stem, None)


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_handler_can_print_although_nobody_reads(site, tmp_path, is_closed):
    process = site.up(tmp_path / "data")
    if is_closed:
        process.stdout.close()
        process.stderr.close()
    site.do("print_much")
    send_signal(process, signal.SIGTERM)
    assert process.wait(WAIT_S) == 0


def test_a_forked_child_can_be_terminated_and_ends_with_the_replica(site, postgres_url):
    process = site.up_as_replica(postgres_url)
    assert site.do("fork_and_terminate") == str(-signal.SIGTERM)
    child = site.fork(process)
    send_signal(process, signal.SIGTERM)
    assert process.wait(WAIT_S) == 0
    until(lambda: _is_over(child))


def test_a_forked_child_does_not_keep_the_port_of_a_killed_replica(site, postgres_url):
    process = site.up_as_replica(postgres_url)
    site.fork(process)
    send_signal(process, signal.SIGKILL)
    process.wait(WAIT_S)

    def is_free():
        with suppress(OSError), socket.create_server((HOST, site.port)):
            return True
        return False

    until(is_free)


def test_a_replica_does_not_take_its_own_fence_for_a_failure(site, postgres_url):
    process = site.up_as_replica(postgres_url)
    site.do("slow_down_the_stop")
    assert bring_down(place_at(postgres_url), lambda _: None)
    errors = [line for line in process.stderr if b" ERROR " in line]
    assert process.wait(WAIT_S) == 0
    assert errors == []


@needs_containers
def test_the_first_process_of_a_container_reaps_orphans_and_stops(site, postgres_url):
    container = site.up_as_replica(postgres_url, inside=NEW_CONTAINER)
    (first,) = psutil.Process(container.pid).children()
    before = first.children(recursive=True)
    site.do("leave_an_orphan")
    until(lambda: first.children(recursive=True), before)
    send_signal(first, signal.SIGTERM)
    assert container.wait(WAIT_S) == 0


@needs_containers
def test_code_that_spins_in_c_ends_a_container(site, postgres_url):
    options = ("--set", "stuck_after_ms=3000")
    container = site.up_as_replica(postgres_url, *options, inside=NEW_CONTAINER)
    site.do("spin_in_c_on_cue")
    Path("cue").touch()
    assert container.wait(WAIT_S) == 128 + signal.SIGPROF
