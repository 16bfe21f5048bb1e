"""Fails a unit test that starts a process or opens a socket, so that `pytest` stays quick."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Generator, Iterator
from itertools import pairwise
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import pytest

UNIT = Path(__file__).with_name("unit")
# `socketpair` is allowed, because every event loop needs one.
_FORBIDDEN: dict[Any, tuple[str, ...]] = {
    os: ("fork", "forkpty", "posix_spawn", "posix_spawnp", "system"),
    subprocess.Popen: ("__init__",),
    BaseProcess: ("start",),
    socket.socket: ("bind", "connect", "connect_ex", "sendto"),
}
_LIBRARY_FOLDERS = frozenset({"site-packages", "dist-packages"})
_attempts: list[str] = []
_is_guarding = threading.Event()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Guard a unit test together with its fixtures, whatever their scope."""
    with pytest.MonkeyPatch.context() as patch:
        if UNIT in item.path.parents:
            for owner, names in _FORBIDDEN.items():
                for name in names:
                    call = f"{owner.__name__}.{name}"
                    patch.setattr(owner, name, _guarded(call, getattr(owner, name)))
            _is_guarding.set()
        try:
            return (yield)
        finally:
            _is_guarding.clear()
            _attempts.clear()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Let the last test's teardown stop the servers that other tests have started."""
    # The session is not set up if all tests were skipped. Its newest finalizer runs first.
    if nextitem is None and item.session in item.session._setupstate.stack:
        item.session.addfinalizer(_is_guarding.clear)


@pytest.fixture(autouse=True)
def forbidden_calls() -> Iterator[list[str]]:
    """The calls that the guard refused. They fail the test even if it caught the exception."""
    yield _attempts
    if _attempts:
        _fail(_attempts[0])


def _guarded(call: str, original: Callable[..., object]) -> Callable[..., object]:
    def guarded(*arguments: object, **options: object) -> object:
        if _is_guarding.is_set() and not _is_importing_library():
            _attempts.append(call)
            _fail(call)
        return original(*arguments, **options)

    return guarded


def _is_importing_library() -> bool:
    """Whether the innermost running import is that of an installed library.

    For example, urllib3 binds a socket to probe for IPv6. That happens once in a process, in
    whichever test imports Ray first.
    """
    for code, caller in pairwise(
        frame.f_code for frame, _ in traceback.walk_stack(sys._getframe())
    ):
        if code.co_name == "<module>" and caller.co_filename.startswith("<frozen importlib"):
            return not _LIBRARY_FOLDERS.isdisjoint(Path(code.co_filename).parts)
    return False


def _fail(call: str) -> None:
    pytest.fail(
        f"a unit test may not start a process or open a socket, but this one called {call}: "
        "move it to tests/system"
    )
