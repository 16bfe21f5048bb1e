"""A test that fails beside a running process ends, and so does the process."""

import signal

import pytest

from child_processes import ChildProcess


def test_a_failure_stops_the_process():
    with pytest.raises(KeyError), ChildProcess(["/bin/sleep", "60"]) as process:
        raise KeyError
    assert process.returncode == -signal.SIGTERM


def test_a_block_that_succeeds_lets_the_process_finish():
    with ChildProcess(["/bin/sh", "-c", "sleep 0.05; exit 3"]) as process:
        pass
    assert process.returncode == 3
