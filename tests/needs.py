"""Marks what each test needs, and which tests are in the gate.

The gate has every test that needs no Ray, server or browser. A test that does need one of them is
in the gate only if it has the marker `gate_on_postgres` or `gate_on_ray`.
"""

import os
import subprocess
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path

import pytest

_PREFIX = "needs_"
# A test that asks for one of these fixtures, directly or through another, needs no marker.
NEED_OF_FIXTURE = {
    "head": "ray",
    "postgres_installed": "postgres",
    "new_mysql": "mysql",
    "browser_installed": "browser",
}
NEED_OF_PROGRAM = {
    "gcs_server": "ray",
    "initdb": "postgres",
    "mysqld": "mysql",
    "redis-server": "redis",
}
ALLOWED_IN_GATE = {"gate_on_postgres": {"postgres"}, "gate_on_ray": {"ray", "postgres"}}
_started_programs: set[str] = set()


def on_postgres(*values: object) -> object:
    """The parameters with which a test needs PostgreSQL."""
    return pytest.param(*values, marks=pytest.mark.needs_postgres)


def needs_of(item: pytest.Item) -> set[str]:
    markers = (marker.name for marker in item.iter_markers())
    return {name.removeprefix(_PREFIX) for name in markers if name.startswith(_PREFIX)}


def is_in_gate(item: pytest.Item) -> bool:
    allowed = (ALLOWED_IN_GATE.get(marker.name, ()) for marker in item.iter_markers())
    return not needs_of(item).difference(*allowed)


def has_other_processes(item: pytest.Item) -> bool:
    """Whether the running test has started a process, or may use those of a shared Ray head."""
    return bool(_started_programs) or "ray" in needs_of(item)


def pytest_itemcollected(item: pytest.Function) -> None:
    for need in _needs_behind(item.fixturenames, NEED_OF_FIXTURE):
        item.add_marker(f"{_PREFIX}{need}")
    if is_in_gate(item):
        item.add_marker("gate")


@pytest.fixture(scope="session", autouse=True)
def programs_noted() -> Iterator[None]:
    start = subprocess.Popen.__init__

    def note_and_start(process, args, *arguments, **options):
        program = args if isinstance(args, str | bytes | os.PathLike) else args[0]
        _started_programs.add(Path(os.fsdecode(program)).name)
        start(process, args, *arguments, **options)

    with pytest.MonkeyPatch.context() as changed:
        changed.setattr(subprocess.Popen, "__init__", note_and_start)
        yield


def pytest_runtest_logstart() -> None:
    _started_programs.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None]:
    """Fail a test that has used something without saying that it needs it."""
    yield
    used = _needs_behind(item._request.fixturenames, NEED_OF_FIXTURE)
    used |= _needs_behind(_started_programs, NEED_OF_PROGRAM)
    if missing := sorted(used - needs_of(item)):
        pytest.fail(f"this test lacks the marker {_PREFIX}{missing[0]}", pytrace=False)


def _needs_behind(names: Iterable[str], need_of: dict[str, str]) -> set[str]:
    return {need_of[name] for name in names if name in need_of}
