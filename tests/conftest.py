"""The fixture `occurred`: a test marks the row of the failure catalogue it caused and verified.

`pytest --marks FILE` appends the marks of passing tests to FILE, which tests/chaos/catalogue.py
reads.
"""

from __future__ import annotations

import gc
import os
import signal
import site
from collections.abc import Callable, Generator
from pathlib import Path

import pytest

from actor_errors import WATCH, actors_watched  # noqa: F401 - a fixture
from distribution import pytest_collection_modifyitems, pytest_xdist_auto_num_workers  # noqa: F401 - hooks
from done_once import (  # noqa: F401 - fixtures
    commands_built_once,
    library_folders_found_once,
    own_source_hashed_once,
    templates_compiled_once,
)
from integration.console_browser import browser_installed  # noqa: F401 - a fixture
from mysql_fixtures import mysql, new_mysql  # noqa: F401 - fixtures
from needs import programs_noted, pytest_itemcollected, pytest_runtest_call, pytest_runtest_logstart  # noqa: F401 - a fixture and hooks
from overrides import pytest_make_collect_report  # noqa: F401 - a hook
from postgres_fixtures import postgres, postgres_installed, postgres_url  # noqa: F401 - fixtures
from raytx.cli.output import Typed
from raytx.client import copies
from raytx.definitions.settings import LogLevel
from raytx.telemetry.event_log import configure_logging
from simulation import engine  # noqa: F401 - turns on raytx's own checks
from simulation.engine.failure_catalogue import FAILURES, Made, Marks
from unit_guard import forbidden_calls, pytest_runtest_protocol, pytest_runtest_teardown  # noqa: F401 - a fixture and hooks


class MarksWriter:
    """Records the failures that each test marked."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        rows = [row for name, row in report.user_properties if name == "occurred"]
        if rows and report.when == "call" and report.passed:
            Marks(dict.fromkeys(map(str, rows), 1)).to_file(self._path, report.nodeid)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--marks", metavar="FILE", help="append which rows of the catalogue of failures occurred"
    )


def pytest_configure(config: pytest.Config) -> None:
    # A script's background job ignores SIGINT, and so would the commands that tests interrupt.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    config.pluginmanager.register(WATCH)
    path = config.getoption("--marks")
    # Only the main process writes marks, because workers send their reports to it.
    if path and not hasattr(config, "workerinput"):
        config.pluginmanager.register(MarksWriter(Path(path)))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt modules and tests from garbage collection, since they live as long as the process."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def home(tmp_path_factory: pytest.TempPathFactory) -> Generator[None]:
    """A temporary home directory, so that deployments and Ray do not touch the user's own."""
    path = tmp_path_factory.mktemp("home")
    # Without this file, Ray's dashboard queries the metadata addresses of cloud providers.
    (path / "ray_bootstrap_config.yaml").write_text("{}")
    with pytest.MonkeyPatch.context() as changed:
        changed.setenv("PYTHONUSERBASE", site.getuserbase())
        changed.setenv(
            "XDG_CACHE_HOME", os.environ.get("XDG_CACHE_HOME") or f"{Path.home()}/.cache"
        )
        changed.setenv("XDG_STATE_HOME", str(path / "state"))
        changed.setenv("HOME", str(path))
        yield


@pytest.fixture(autouse=True)
def event_log_turned_off() -> Generator[None]:
    """Actors and commands configure logging for their whole process, so undo it after each test."""
    yield
    configure_logging("test", None, LogLevel.OFF)


@pytest.fixture(autouse=True)
def typed_data_forgotten() -> Generator[None]:
    """A command remembers its `--data` for the whole process, and adds it to later messages."""
    yield
    Typed.data = None


@pytest.fixture(autouse=True)
def connections_of_copies_closed() -> Generator[None]:
    """A pickled client's connection lasts as long as its process, and would log in later tests."""
    yield
    while copies._SHARED.clients:
        copies._SHARED.clients.popitem()[1].close()


@pytest.fixture
def prompt_interruptions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give an endless loop no extra time for being the first of its function."""
    monkeypatch.setattr("raytx.app_code.cpu_limit.FIRST_S_MIN", 0)


@pytest.fixture
def occurred(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Record, by name, the failures that this test has caused and whose result it has checked."""

    def mark(*rows: str) -> None:
        for row in rows:
            assert Made.TEST in FAILURES[row].made, (
                f"the catalogue does not list {row} as made by a test: add 'test' to its `made`"
            )
            request.node.user_properties.append(("occurred", row))

    return mark
