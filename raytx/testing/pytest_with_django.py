"""The plugin that `raytx_project` adds if pytest-django is installed.

pytest-django creates its database on a private server, and the clients of raytx's fixtures use it.
"""

# ruff: noqa: PLC0415 - psycopg is an extra, and only a Django project needs it here

import sys
from collections.abc import Iterator

import pytest

from raytx.application.app import load_app
from raytx.testing.pytest_project import PROJECT


@pytest.fixture(scope="session", autouse=True)
def _raytx_private_server(request: pytest.FixtureRequest) -> Iterator[None]:
    if not _has_django():
        yield
        return
    from raytx.testing.private_databases.for_tests import shared_server
    from raytx.testing.simulation.databases.kept_databases import AROUND_SCENARIOS

    # A scenario has scratch databases, so it needs no mark that allows Django's own.
    unblock = request.getfixturevalue("django_db_blocker").unblock
    with shared_server(load_app(request.config.stash[PROJECT].app)):
        AROUND_SCENARIOS.append(unblock)
        yield
        AROUND_SCENARIOS.remove(unblock)


def pytest_itemcollected(item: pytest.Item) -> None:
    """A service has connections of its own, so it sees only what a test has committed."""
    names: list[str] = getattr(item, "fixturenames", [])
    if "raytx_connect" in names and _has_django() and "transactional_db" not in names:
        # The fixture `raytx_connect` sets it up first, so that the clients are closed before it.
        names.append("transactional_db")


def _has_django() -> bool:
    """pytest-django may be installed beside a project that does not use Django."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and bool(settings.configured)
