"""Real databases for an app's tests and examples."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from raytx.orchestrator.errors import config_error
from raytx.orchestrator.extras import from_extra
from raytx.testing.postgres_server import FOR_SERVICES, PostgresServer


@contextmanager
def temporary_databases(**schemas: str) -> Iterator[dict[str, str]]:
    """Give services new databases on a private PostgreSQL server, during a `with` block.

    Each keyword is a service's name, and its value is the SQL that fills the database. The block
    gets the URLs by service, and runs with each RAYTX_NAME_URL set. A service that has its own
    `url` ignores that variable. All data is deleted afterwards.

    Raises:
        DefiniteError: E_CONFIG if PostgreSQL is not installed, or the SQL fails.
    """
    with from_extra("postgres", "temporary_databases"):
        import psycopg  # noqa: PLC0415 - it is an extra

    with PostgresServer(fsync="off", **FOR_SERVICES) as server:
        urls = {name: server.url_of(name) for name in schemas}
        for name, script in schemas.items():
            if not (name.isidentifier() and isinstance(script, str)):
                raise config_error(f"{name}: give a service's name, and SQL as text", name)
            try:
                server.sql(f'CREATE DATABASE "{name}"')
                with psycopg.connect(urls[name]) as database:
                    database.execute(script.encode())
            except psycopg.Error as error:
                raise config_error(f"{name}: its SQL has failed: {error}", name) from None
        variables = {f"RAYTX_{name.upper()}_URL": url for name, url in urls.items()}
        with patch.dict(os.environ, variables):
            yield urls
