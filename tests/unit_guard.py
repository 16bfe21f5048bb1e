"""Fails a unit test that starts a process or opens a socket, so that `pytest` stays quick."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Generator, Iterator
from multiprocessing.process import BaseProcess
from pathlib import Path

import pytest

UNIT = Path(__file__).with_name("unit")
# `socketpair` is allowed, because every event loop needs one.
_FORBIDDEN = {
    os: ("fork", "forkpty", "posix_spawn", "posix_spawnp", "system"),
    subprocess.Popen: ("__init__",),
    BaseProcess: ("start",),
    socket.socket: ("bind", "connect", "connect_ex", "sendto"),
}
_attempts: list[str] = []


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(
    item: pytest.Item, nextitem: pytest.Item | None
) -> Generator[None, object, object]:
    """Guard a unit test together with its fixtures, whatever their scope."""
    with pytest.MonkeyPatch.context() as patch:
        if UNIT in item.path.parents:
            for owner, names in _FORBIDDEN.items():
                for name in names:
                    patch.setattr(owner, name, _refusal(f"{owner.__name__}.{name}"))
        if nextitem is None:
            # The last test's teardown also stops the servers that other tests have started.
            item.teardown = patch.undo
        try:
            return (yield)
        finally:
            _attempts.clear()


@pytest.fixture(autouse=True)
def forbidden_calls() -> Iterator[list[str]]:
    """The calls that the guard refused. They fail the test even if it caught the exception."""
    yield _attempts
    if _attempts:
        _fail(_attempts[0])


def _refusal(call: str):
    def refuse(*_, **__) -> None:
        _attempts.append(call)
        _fail(call)

    return refuse


def _fail(call: str) -> None:
    pytest.fail(
        f"a unit test may not start a process or open a socket, but this one called {call}: "
        "move it to tests/system"
    )
