"""New databases for a project's tests, which never reach the project's real ones."""

import os

# ruff: noqa: S608 - the server has quoted all names
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from raytx.actors.runtime.databases.attributes import has_engine
from raytx.actors.runtime.databases.connector import url_variable
from raytx.actors.runtime.databases.dialect import MYSQL, name_in_url, name_of
from raytx.actors.runtime.databases.postgres.engines import engine_of
from raytx.application.app import App
from raytx.errors import DefiniteError, config_error
from raytx.project.settings import Project
from raytx.testing.databases.schema_scripts import read_script, run_script
from raytx.testing.databases.scratch_database import PREFIX, STAND_IN
from raytx.testing.postgres_server import USER
from raytx.testing.private_databases.guarded_server import (
    GuardedServer,
    TemporaryServer,
    database_of,
)
from raytx.testing.private_databases.reserved_login import named_urls, reserved_login
from raytx.testing.private_databases.tables import (
    MIGRATOR,
    connected,
    create_database,
    database_used_by,
    has_tables,
    migrate,
    schema_file_of,
    takes_url_from_variable,
)

_SHARED_FILE: Final = "raytx.sql"
# At most one server that outlasts the blocks, with the database of each `DjangoService` at first.
_SHARED: list[tuple[TemporaryServer, dict[str, str]]] = []

# The role that runs the file replaces the roles that ran the migration.
_OWN_ROLE: Final = re.compile(rf"(?:(?<=TO )|(?<=FROM )|(?<=ROLE )|(?<=, ))({USER}|{MIGRATOR})\b")
_NAMES_ROLES: Final = re.compile(
    r"^(?:GRANT|REVOKE|CREATE POLICY|ALTER DEFAULT PRIVILEGES|ALTER .* OWNER TO) .*", re.MULTILINE
)
# The file may run on the user's own server. There it changes no role that exists, and creates none
# that can log in. It grants a membership only if one side is new, or is a scratch database's role,
# so the membership ends when the test drops that role.
_ROLES: Final = f"""
WITH own AS (
    SELECT * FROM pg_roles
    WHERE oid >= 16384 AND rolname <> '{MIGRATOR}' AND rolname !~ '^{PREFIX}')
SELECT 1, format(
    'CREATE ROLE %1$I %2$s %3$s; COMMENT ON ROLE %1$I IS %4$L; made := made || %1$L::name;',
    rolname, CASE WHEN NOT rolinherit THEN 'NOINHERIT' END,
    CASE WHEN rolbypassrls OR rolsuper THEN 'BYPASSRLS' END, '{STAND_IN}')
FROM own
UNION ALL
SELECT 2, format('IF %2$L = ANY(made) THEN GRANT %1$I TO %2$I; END IF;',
    pg_get_userbyid(roleid), rolname)
FROM pg_auth_members JOIN own ON own.oid = member
UNION ALL
SELECT 2, format('IF %1$L = ANY(made) OR current_user ~ %2$L THEN GRANT %1$I TO CURRENT_USER; '
    'END IF;', rolname, '^{PREFIX}')
FROM pg_auth_members JOIN own ON own.oid = roleid
WHERE pg_get_userbyid(member) IN ('{USER}', '{MIGRATOR}')
ORDER BY 1, 2"""
_IF_POSSIBLE: Final = (
    "BEGIN {} EXCEPTION WHEN duplicate_object OR insufficient_privilege OR undefined_object "
    "THEN NULL; END;\n"
)


class ProjectDatabases:
    """The databases of a project's variables, which the app may need when it is imported.

    Attributes:
        urls: the URL of each database so far, by variable.

    `known` has the databases of the services that pytest-django has since pointed elsewhere.
    """

    def __init__(
        self, project: Project, server: TemporaryServer, known: Mapping[str, str] | None = None
    ) -> None:
        self.server = server
        self._known = known or {}
        self.urls = named_urls(project)
        self._project = project
        for variable in self.urls:
            create_database(server, database_of(variable))
        if project.migrate and self.urls:
            migrate(project, server, self.urls)

    def provide_for(self, app: App) -> dict[str, str]:
        """Set the services' variables, fill their databases, and return these by service."""
        services = [one for name, one in app.databases.items() if name not in app.web_services]
        added = self._set_service_variables(services)
        databases = {one.name: database_used_by(one, self.server) for one in services}
        databases |= {name: self._known[name] for name in databases.keys() & self._known.keys()}
        for service in services:
            if not databases[service.name]:
                _refuse_real_database(service)
        databases = {service: name for service, name in databases.items() if name}
        if self._project.migrate and added:
            migrate(self._project, self.server, self.urls)
        if self._project.migrate:
            self._require_tables(databases)
        else:
            self._run_schema_files(databases)
        return databases

    def dump_schema(self, app: App, folder: Path) -> Path:
        """Store the migrated databases as SQL, and return what `--schema` would name."""
        with patch.dict(os.environ):
            databases = self.provide_for(app)
        files = {f"{service}.sql": name for service, name in databases.items()}
        # The tables of a `SqlService` are in the project's first database.
        for variable in self._project.database_variables[:1]:
            files[_SHARED_FILE] = database_of(variable)
        dumps = {name: dump_of(self.server, name) for name in set(files.values())}
        for file, name in files.items():
            (folder / file).write_text(dumps[name], "utf-8")
        return folder if app.databases else folder / _SHARED_FILE

    def _set_service_variables(self, services: list[Any]) -> bool:
        added = {}
        for service in services:
            variable = url_variable(service)
            if variable in self.urls or _has_mysql_variable(service):
                continue
            # The shell's value would take precedence over an engine, and over Django's settings.
            os.environ.pop(variable, None)
            if takes_url_from_variable(service):
                create_database(self.server, service.name)
                added[variable] = self.server.url_of(service.name)
        os.environ.update(added)
        self.urls |= added
        return bool(added)

    def _require_tables(self, databases: Mapping[str, str]) -> None:
        if databases and not any(has_tables(self.server, name) for name in databases.values()):
            raise config_error(
                f"`{self._project.migrate}` has created no table in the private databases: make it "
                f"read its URL from {' or '.join(self.urls)}"
            )

    def _run_schema_files(self, databases: Mapping[str, str]) -> None:
        schema = self._project.schema
        files = ((name, schema_file_of(service, schema)) for service, name in databases.items())
        for name, file in dict.fromkeys(files):
            if file is not None:
                with connected(self.server, name) as connection:
                    run_script(connection, read_script(file), file)


@contextmanager
def project_databases(project: Project) -> Iterator[ProjectDatabases]:
    """Run a private server, with the project's variables set."""
    with patch.dict(os.environ, named_urls(project)):
        if project.database_variables and _SHARED:
            server, known = _SHARED[0]
            with _dropping_new_databases(server):
                yield ProjectDatabases(project, server, known)
            return
        login = reserved_login() if project.database_variables else None
        with TemporaryServer(login).running() as server:
            yield ProjectDatabases(project, server)


@contextmanager
def shared_server(app: App) -> Iterator[None]:
    """Serve the project's variables for a whole run of pytest, for pytest-django's databases.

    Raises:
        DefiniteError: E_CONFIG if a `DjangoService` would use a database on another server.
    """
    services = [one for one in app.databases.values() if one.uses_django]
    with patch.dict(os.environ), TemporaryServer(reserved_login()).running() as server:
        for service in services:
            # The shell's value would take precedence over Django's settings.
            if not _has_mysql_variable(service):
                os.environ.pop(url_variable(service), None)
            if not database_used_by(service, server):
                _refuse_real_database(service)
        _SHARED.append((server, {one.name: database_used_by(one, server) for one in services}))
        try:
            yield
        finally:
            _SHARED.clear()


@contextmanager
def _dropping_new_databases(server: TemporaryServer) -> Iterator[None]:
    def names() -> set[str]:
        with connected(server, "postgres") as connection:
            return {name for (name,) in connection.rows("SELECT datname::text FROM pg_database")}

    before = names()
    try:
        yield
    finally:
        # pytest-django may have created its own database meanwhile.
        for name in names() - before:
            if not name.startswith("test_"):
                with connected(server, "postgres") as connection:
                    connection.script(f'DROP DATABASE "{name}" WITH (FORCE)')


def forget_connections(app: App) -> None:
    """Close what the app's pools have kept, since the next block has a new server."""
    django = sys.modules.get("django.db")
    if django and any(service.uses_django for service in app.databases.values()):
        django.connections.close_all()
    for service in filter(has_engine, app.databases.values()):
        with suppress(DefiniteError):
            engine = engine_of(service)
            # Only its own event loop could close an asynchronous connection.
            engine.dispose(close=not engine.dialect.is_async)


def _has_mysql_variable(service: Any) -> bool:
    """There are no private MySQL databases, so the shell may name one for the tests."""
    return name_in_url(os.environ.get(url_variable(service), "")) == MYSQL


def _refuse_real_database(service: Any) -> None:
    try:
        options = service.connection_options()
    except DefiniteError:
        return
    if _has_mysql_variable(service):
        return
    early = "call raytx.testing.load_project before the tests import the app"
    if service.uses_django and "pytest_django" in sys.modules:
        early = (
            "set raytx_project = true in pytest's configuration, because pytest-django reads the "
            "settings before any conftest.py"
        )
    raise config_error(
        f"service {service.name!r} would use {name_of(options)} instead of a private database. "
        f"Read its URL from a variable, name that as `database_variable` under [tool.raytx], and "
        f"{early}"
    )


def dump_of(server: GuardedServer, database: str) -> str:
    """Return the SQL that recreates a database, on this server or another."""
    with connected(server, database) as connection:
        (rows,) = connection.script_rows(_ROLES)
    blocks = "".join(_IF_POSSIBLE.format(statement) for _, statement in rows)
    roles = f"DO $roles$ DECLARE made name[]; BEGIN\n{blocks}END $roles$;\n" if rows else ""
    dump = server.dump(database)
    return roles + _NAMES_ROLES.sub(lambda line: _OWN_ROLE.sub("CURRENT_USER", line[0]), dump)
