"""Fixtures that run an app in the test's own process, on a fresh data directory.

pytest loads this module by itself once raytx is installed, also in projects that do not use raytx.
The rest of raytx is therefore imported only when a test asks for a fixture, or the configuration
has `raytx_project`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raytx.application.app import App
    from raytx.client.client import Client
    from raytx.definitions.settings import Settings

_WITH_DJANGO = "raytx.testing.pytest_with_django"


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "load the raytx project before anything else, and keep the tests off its real data"
    parser.addini("raytx_project", text, type="bool", default=False)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Load the project before pytest-django reads the settings, which it does in this hook."""
    if early_config.getini("raytx_project"):
        from raytx.testing.pytest_project import load_for_pytest  # noqa: PLC0415 - see above

        load_for_pytest(early_config)


def pytest_configure(config: pytest.Config) -> None:
    if config.getini("raytx_project") and config.pluginmanager.has_plugin("django"):
        config.pluginmanager.import_plugin(_WITH_DJANGO)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Skip data directories, whose copy of the app's code links to the project's tests."""
    return all((collection_path / name).exists() for name in ("deployment.json", "code")) or None


@pytest.fixture
def raytx_client(raytx_app: App | str, raytx_connect: Callable[..., Client]) -> Client:
    """A client of a new deployment of the app that your fixture `raytx_app` returns."""
    return raytx_connect(raytx_app)


@pytest.fixture
def raytx_connect(
    tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Callable[..., Client]]:
    """A function `(app, settings=None, opening=False)` that connects to this test's data directory.

    To test a restart, close the client and call the function again. All clients are closed when
    the test ends. `opening=True` runs the app's opening transactions. Database and web services
    without settings are left out, so flows that use them abort. The `provider_books` last for the
    whole test.
    """
    from raytx.client.connecting import connect_in_process  # noqa: PLC0415 - see above
    from raytx.testing.outside import keeping_books  # noqa: PLC0415

    is_with_django = request.config.pluginmanager.has_plugin(_WITH_DJANGO)
    if is_with_django and "transactional_db" in request.fixturenames:
        request.getfixturevalue("transactional_db")
    data = tmp_path / "raytx-data"
    with keeping_books(), ExitStack() as clients:

        def connect(
            app: App | str, settings: Settings | None = None, *, opening: bool = False
        ) -> Client:
            client = connect_in_process(data, _configured(app), settings, copies_code=False)
            # The data is thrown away, so there is nothing to hand over.
            clients.callback(client._close_and_log, 0)  # noqa: SLF001 - not public
            if opening:
                _run_opening(client)
            return client

        yield connect
    # pytest keeps the directories of recent runs, which need no space reserved for a full disk.
    for reserve in data.glob("*/*.ballast"):
        reserve.unlink()


def _configured(app: App | str) -> App | str:
    from raytx.application.app import load_app  # noqa: PLC0415 - see above
    from raytx.testing.fakes import unconfigured, without  # noqa: PLC0415

    loaded = load_app(app) if isinstance(app, str) else app
    absent = unconfigured(getattr(loaded, "databases", {}))
    return without(loaded, absent) if absent else app


def _run_opening(client: Client) -> None:
    for number, (flow, data) in enumerate(client.deployment.app.opening_inputs()):
        outcome = client.submit(flow.name, data, key=f"opening-{number}").applied().answer()
        if not outcome.committed:
            pytest.fail(f"opening transaction {number} aborted: {outcome.code} {outcome.message}")
