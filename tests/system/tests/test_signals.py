"""The strangers here are the test's own children, from which it has removed the mark."""

import os
import resource
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from msgspec.structs import replace

from child_processes import ChildProcess
from containers import NEW_CONTAINER, needs_containers
from polling import WAIT_S, until
from raytx.storage.processes import identify, wait_for_exit
from signals import StrangerError, innermost_pid, send_signal

HANDLES = [int, psutil.Process, identify]


@contextmanager
def echo(*prefix):
    """A process that repeats its input, and leads its own group."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ChildProcess([*prefix, "cat"], process_group=0, **pipes) as process:
        assert answers(process)
        yield process


def answers(process):
    os.write(process.stdin.fileno(), b"?")
    return process.stdout.read(1) == b"?"


@pytest.mark.parametrize("to_group", [False, True])
@pytest.mark.parametrize("handle", HANDLES)
def test_an_own_process_gets_the_signal(handle, to_group):
    with echo() as process:
        send_signal(handle(process.pid), signal.SIGKILL, to_group=to_group)
        assert process.wait(WAIT_S) == -signal.SIGKILL


def test_a_detached_orphan_without_an_environment_is_still_an_own_process():
    script = "sleep 60 >/dev/null & echo $!"
    pid = int(subprocess.check_output(["sh", "-c", script], env={}, start_new_session=True))
    orphan = identify(pid)
    assert psutil.Process() not in psutil.Process(pid).parents()
    send_signal(pid, signal.SIGKILL)
    assert wait_for_exit(orphan, 30)


@pytest.mark.parametrize("mark", [resource.RLIM_INFINITY, 2**61], ids=["no test", "another run"])
@pytest.mark.parametrize("to_group", [False, True])
@pytest.mark.parametrize("handle", HANDLES)
def test_a_stranger_is_refused(handle, to_group, mark):
    with echo() as stranger:
        resource.prlimit(stranger.pid, resource.RLIMIT_RTTIME, (mark, resource.RLIM_INFINITY))
        with pytest.raises(StrangerError, match=f"pid {stranger.pid}"):
            send_signal(handle(stranger.pid), signal.SIGKILL, to_group=to_group)
        assert answers(stranger)


def test_a_record_from_another_namespace_is_refused_even_if_its_pid_is_an_own_one_here():
    with echo() as process:
        with pytest.raises(StrangerError, match="another pid namespace"):
            send_signal(replace(identify(process.pid), namespace="other"), signal.SIGKILL)
        assert answers(process)


def test_a_record_of_an_earlier_process_with_the_same_pid_counts_as_ended():
    with echo() as process:
        with pytest.raises(ProcessLookupError):
            send_signal(replace(identify(process.pid), started=1), signal.SIGKILL)
        assert answers(process)


@pytest.mark.parametrize("handle", [psutil.Process, identify])
def test_an_ended_process_is_reported(handle):
    with echo() as process:
        target = handle(process.pid)
    with pytest.raises(ProcessLookupError):
        send_signal(target, 0)


@pytest.mark.parametrize("target", ["os.getpid()", "os.getppid()", "0"])
def test_a_program_cannot_signal_itself_its_starter_or_its_whole_group(target):
    program = f"import os; from signals import send_signal; send_signal({target}, 0)"
    options = {"cwd": Path(__file__).parents[2], "process_group": 0, "capture_output": True}
    ended = subprocess.run([sys.executable, "-c", program], check=False, **options)
    assert b"StrangerError: " in ended.stderr


@needs_containers
def test_a_process_in_a_container_is_signalled_by_its_pid_outside():
    with echo(*NEW_CONTAINER) as container:
        (first,) = psutil.Process(container.pid).children()
        assert innermost_pid(first.pid) == 1
        send_signal(first, signal.SIGKILL)
        until(first.is_running, False)
