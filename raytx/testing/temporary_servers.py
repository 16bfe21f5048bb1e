"""Real databases and a project's variables, for an app's tests and examples."""

# ruff: noqa: PLC0415 - psycopg is an extra

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from raytx.application.app import load_app
from raytx.errors import DefiniteError, config_error
from raytx.extras import from_extra
from raytx.project.env_file import load_env_for_tests
from raytx.project.settings import Project, read_project, require_app
from raytx.testing.private_databases.guarded_server import TemporaryServer
from raytx.testing.private_databases.reserved_login import named_urls


def load_project(folder: str | Path = ".") -> Project:
    """Read a project's pyproject.toml and `.env` for its tests. Call this before importing the app.

    The variables of `.env`, or of the project's `env_file`, are set, except for the addresses of
    services and databases. The project's `database_variable` is set to the address that
    `temporary_databases` will serve.

    Args:
        folder: the folder with pyproject.toml. It is added to the import path, as by the commands.

    Raises:
        DefiniteError: E_CONFIG if a file is invalid, or no app is named.
    """
    project = require_app(read_project(Path(folder).absolute()))
    if str(project.folder) not in sys.path:
        sys.path.append(str(project.folder))
    load_env_for_tests(project.env_path)
    os.environ.update(named_urls(project))
    return project


@contextmanager
def temporary_databases(
    project: Project | None = None, /, **schemas: str
) -> Iterator[dict[str, str]]:
    """Give services new databases on a private PostgreSQL server, during a `with` block.

    Pass the result of `load_project` to fill the databases from the project's `schema`, or by its
    `migrate` command. Alternatively, each keyword is a service's name, and its value is the SQL
    that fills the database. A service that has its own `url` then keeps that.

    The block gets the URLs by service, and runs with each RAYTX_NAME_URL or `database_variable`
    set. All data is deleted afterwards.

    Raises:
        DefiniteError: E_CONFIG if PostgreSQL is not installed, the SQL or the command fails, or a
            service of the project would use a real database.
    """
    with from_extra("postgres", "temporary_databases"):
        import psycopg  # noqa: F401
    if project is None and not schemas:
        here = read_project()
        if here.app:
            project = here
    if project is not None and (schemas or not isinstance(project, Project)):
        raise config_error("give either the result of load_project(), or SERVICE=SQL keywords")
    with _of_project(project) if project else _of_scripts(schemas) as urls:
        yield urls


@contextmanager
def _of_project(project: Project) -> Iterator[dict[str, str]]:
    from raytx.testing.private_databases.for_tests import forget_connections, project_databases

    with project_databases(project) as databases:
        app = load_app(project.app)
        names = databases.provide_for(app)
        try:
            yield {service: databases.server.url_of(name) for service, name in names.items()}
        finally:
            forget_connections(app)


@contextmanager
def _of_scripts(schemas: Mapping[str, str]) -> Iterator[dict[str, str]]:
    from raytx.testing.databases.schema_scripts import plain_script, run_script
    from raytx.testing.private_databases.tables import connected, create_database

    for name, script in schemas.items():
        if not (name.isidentifier() and isinstance(script, str)):
            raise config_error(f"{name}: give a service's name, and SQL as text", name)
    with TemporaryServer().running() as server:
        for name, script in schemas.items():
            try:
                create_database(server, name)
                with connected(server, name) as connection:
                    run_script(connection, plain_script(script, Path(name)), Path(name))
            except DefiniteError as error:
                problem = error.message.removeprefix(f"--schema {name}: ")
                raise config_error(f"{name}: its SQL has failed: {problem}", name) from None
        urls = {name: server.url_of(name) for name in schemas}
        variables = {f"RAYTX_{name.upper()}_URL": url for name, url in urls.items()}
        with patch.dict(os.environ, variables):
            yield urls
