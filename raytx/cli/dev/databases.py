"""Gives the app's database and web services the URLs, tables and secrets that they lack."""

import base64
import hashlib
import os
import secrets
import socket

# ruff: noqa: PLC0415 - a project has at most one of these tools
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from raytx.actors.runtime.databases.connector import has_url, url_variable
from raytx.actors.runtime.databases.port import IdleLimit
from raytx.app_code.django_setup import PYPROJECT, set_up_django
from raytx.application.app import App
from raytx.cli.dev.folder import DevFolder
from raytx.cli.dev.private_server import PrivateServer, is_private, listening_port, socket_folder
from raytx.cli.dev.terminal import say
from raytx.deploy.databases.own_databases import deployed_databases
from raytx.errors import config_error
from raytx.project.settings import Project
from raytx.rpc.http_connections import SECRET_PREFIX
from raytx.testing.databases.schema_scripts import read_script, run_script
from raytx.testing.private_databases import tables
from raytx.testing.private_databases.guarded_server import (
    LOOPBACK,
    GuardedServer,
    LoopbackLogin,
    database_of,
    disturbing_variables,
)

# The system assigns only higher ports by itself, so one of these is likely to stay free.
_PORTS: Final = range(20_000, 32_000)
_PORT_TRIES_MAX: Final = 100
_COMMENT: Final = """SELECT coalesce(shobj_description(oid, 'pg_database'), '')
FROM pg_database WHERE datname = current_database()"""

_ALEMBIC: Final = ("alembic upgrade head", "alembic upgrade heads")
_DJANGO: Final = "python manage.py migrate"
# A project may rename Alembic's table, but not its column.
_ALEMBIC_TABLES: Final = """SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r'
AND oid IN (SELECT attrelid FROM pg_attribute WHERE attname = 'version_num')"""
_DJANGO_TABLES: Final = """SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r'
AND relname = 'django_migrations'"""


class DevDatabases:
    """Creating this sets the project's own variables, which the app needs when it is imported."""

    def __init__(self, folder: DevFolder, project: Project) -> None:
        self._folder = folder
        self._project = project
        self._names = set[str]()
        self._new = set[str]()
        self._hidden: dict[str, str] = {}
        self._supplied = [name for name in project.database_variables if self._is_supplied(name)]
        named = [name for name in project.database_variables if name not in self._supplied]
        self._login = _login_for(folder) if named else None
        # The URLs of the private databases so far, by variable.
        self._urls: dict[str, str] = {}
        if self._login:
            self._urls = {
                name: self._login.url_for(name, project.database_driver) for name in named
            }
        os.environ.update(self._urls)

    def create_named(self) -> None:
        """Create and migrate the databases of the project's own variables."""
        for variable in self._urls:
            self._create(database_of(variable))
        if self._urls:
            if not self._supplied:
                self._hide_libpq_variables()
            self._migrate()

    def provide(self, app: App) -> list[str]:
        """Set the remaining variables, and return the lines that tell the user about them all."""
        IdleLimit.applies = False
        services = list(app.databases.values())
        needy = list(filter(self._needs_database, services))
        for service in needy:
            self._create(service.name)
            self._urls[url_variable(service)] = self._server.url_of(service.name)
        os.environ.update(self._urls)
        if needy:
            self._migrate()
        if self._urls:
            self._fill_all(services)
        self._folder.note(hidden_variables=sorted(self._hidden.keys() - os.environ.keys()))
        lines = [f"database  {variable}='{url}'" for variable, url in self._urls.items()]
        skipped = ", and runs no migration" if self._project.migrate else ""
        lines += [
            f"database  {variable} is set, so raytx uses that database{skipped}"
            for variable in self._supplied
        ]
        return [*lines, *self._provide_secrets(app)]

    @cached_property
    def _server(self) -> PrivateServer:
        server = PrivateServer(self._folder.path, self._login)
        server.ensure_running()
        return server

    def _is_supplied(self, variable: str) -> bool:
        # The user may have exported the URL that a run has printed, even for an earlier port.
        url = os.environ.get(variable, "")
        return bool(url) and not (f"@{LOOPBACK}:" in url and url.endswith(database_of(variable)))

    def _needs_database(self, service: Any) -> bool:
        if url_variable(service) in self._urls:
            return False
        if os.environ.get(url_variable(service), "").endswith(
            f"={socket_folder(self._folder.path)}"
        ):
            return True
        return not has_url(service) and tables.takes_url_from_variable(service)

    def _create(self, name: str) -> None:
        self._names.add(name)
        if not tables.create_database(self._server, name):
            return
        self._new.add(name)
        for address in deployed_databases(self._folder.place).values():
            if address.startswith(f"{name} on ") and is_private(address, self._folder.path):
                say(
                    f"The private database {name} was dropped, but its orders remain: press "
                    "Ctrl-C, and start with --fresh.",
                    "yellow",
                )
                return

    def _hide_libpq_variables(self) -> None:
        self._hidden |= {name: os.environ.pop(name) for name in disturbing_variables(self._login)}

    def _restore_libpq_variables(self) -> None:
        """A database that the user has supplied may depend on these."""
        os.environ.update(self._hidden)
        # The URL of a socket overrides all others by itself.
        names = [
            one for one in disturbing_variables(self._login) if self._login or "SERVICE" in one
        ]
        if names:
            say(f"warning: {', '.join(names)} also applies to the private databases.", "yellow")

    def _migrate(self) -> None:
        if not self._project.migrate or self._supplied:
            return
        # A command may do more than migrate, so it runs at each start, and until it succeeds.
        has_run = self._folder.notes().last_migrate == self._project.migrate and not self._new
        if has_run and is_up_to_date(self._project, self._server, self._names):
            return
        self._folder.note(last_migrate="")
        # Only the app can finish these, so a migration would wait for their locks forever.
        with tables.connected(self._server, "postgres") as connection:
            has_votes = connection.value("SELECT EXISTS (SELECT FROM pg_prepared_xacts)")
        if has_votes:
            say("The last run has left prepared transactions. Save again to migrate.", "yellow")
        else:
            tables.migrate(
                self._project, self._server, self._urls, lambda text: say(text, "yellow")
            )
            self._folder.note(last_migrate=self._project.migrate)

    def _fill_all(self, services: list[Any]) -> None:
        users = defaultdict[str, list[str]](list)
        for service in services:
            users[tables.database_used_by(service, self._server)].append(service.name)
        if users.pop("", None) or self._supplied:
            self._restore_libpq_variables()
        else:
            self._hide_libpq_variables()
        for database, names in users.items():
            found = (tables.schema_file_of(name, self._project.schema) for name in names)
            if files := list(dict.fromkeys(filter(None, found))):
                self._fill(database, files)
            elif database in self._new and not tables.has_tables(self._server, database):
                say(f"The database of {names[0]} is empty: {self._remedy(names[0])}.", "yellow")

    def _remedy(self, service: str) -> str:
        if self._project.migrate:
            return f"`{self._project.migrate}` must read its URL from {' or '.join(self._urls)}"
        if self._project.schema:
            return f"write {self._project.schema / service}.sql, or run your migrations"
        return "give --schema, or name your migration command as `migrate` under [tool.raytx]"

    def _fill(self, database: str, files: list[Path]) -> None:
        """Fill a database once. Its comment is the digest of the SQL that has filled it."""
        scripts = list(map(read_script, files))
        digest = hashlib.sha256("".join(scripts).encode()).hexdigest()
        scripts[-1] += f"\n;COMMENT ON DATABASE \"{database}\" IS '{digest}'"
        with tables.connected(self._server, database) as connection:
            filled = connection.value(_COMMENT)
            if not (filled or tables.has_tables(self._server, database)):
                for script, file in zip(scripts, files, strict=True):
                    run_script(connection, script, file)
            elif filled != digest:
                why = "has changed" if filled else "was not run, because its database has tables"
                names = " or ".join(map(str, files))
                say(f"{names} {why}. To apply it, press Ctrl-C and start with --fresh.", "yellow")

    def _provide_secrets(self, app: App) -> list[str]:
        known = self._folder.notes().variables
        variables = dict(self._urls)
        lines = []
        for name, service in app.web_services.items():
            variable = f"RAYTX_{name.upper()}_SECRET"
            url = variables.get(url_variable(service), "")
            needed = [f"DATABASE_URL='{url}'"] if url else []
            if service.secret is None and not os.environ.get(variable):
                new = SECRET_PREFIX + base64.b64encode(secrets.token_bytes(32)).decode()
                variables[variable] = known.get(variable, new)
                needed.append(f"RAYTX_SECRET='{variables[variable]}'")
            if needed:
                lines.append(f"web app   start {name} with {' '.join(needed)}")
        os.environ.update(variables)
        self._folder.note(variables=variables)
        return lines


def _login_for(folder: DevFolder) -> LoopbackLogin:
    """Keep the port and password that other programs have been given, unless the port is taken."""
    notes = folder.notes()
    if notes.port and (listening_port(folder.path) == notes.port or _is_free(notes.port)):
        return LoopbackLogin(notes.port, notes.password)
    candidates = (secrets.choice(_PORTS) for _ in range(_PORT_TRIES_MAX))
    if (port := next(filter(_is_free, candidates), None)) is None:
        raise config_error(f"the private databases find no free port on {LOOPBACK}: check loopback")
    if notes.port:
        say(f"Port {notes.port} is taken, so the private databases have new URLs.", "yellow")
    login = LoopbackLogin.new(port)
    folder.note(port=login.port, password=login.password)
    return login


def _is_free(port: int) -> bool:
    try:
        socket.create_server((LOOPBACK, port)).close()
    except OSError:
        return False
    return True


def is_up_to_date(project: Project, server: GuardedServer, databases: Iterable[str]) -> bool:
    """Whether the project's `migrate` is known to have no migration left to apply.

    Each tool lists its migrations in this process, and records the applied ones in a table.
    """
    try:
        if project.migrate in _ALEMBIC:
            heads = _alembic_heads()
            records = _records(server, databases, _ALEMBIC_TABLES, "version_num")
            verdicts = [applied == heads for applied in records]
        elif project.migrate == _DJANGO and project.django_settings:
            migrations = _django_migrations(project.django_settings)
            records = _records(server, databases, _DJANGO_TABLES, "app, name")
            verdicts = [applied >= migrations for applied in records]
        else:
            return False
    except Exception:  # noqa: BLE001 - the command reports a broken migration or setting
        return False
    return bool(verdicts) and all(verdicts)


def _alembic_heads() -> set[tuple[str, ...]]:
    from alembic.config import Config
    from alembic.script import ScriptDirectory

    # Alembic adds its `prepend_sys_path`, which is not meant for the app.
    path = list(sys.path)
    try:
        config = Config(os.environ.get("ALEMBIC_CONFIG", "alembic.ini"), toml_file=PYPROJECT)
        return {(head,) for head in ScriptDirectory.from_config(config).get_heads()}
    finally:
        sys.path[:] = path


def _django_migrations(settings: str) -> set[tuple[str, ...]]:
    from django.db.migrations.loader import MigrationLoader

    # The command also does this before it migrates, so it cannot depend on the tables.
    set_up_django(settings)
    loader = MigrationLoader(None, load=False)
    loader.load_disk()
    return set(loader.disk_migrations)


def _records(
    server: GuardedServer, databases: Iterable[str], finding: str, columns: str
) -> Iterator[set[tuple[str, ...]]]:
    """Yield the rows of each table that the query `finding` names."""
    for database in databases:
        with tables.connected(server, database) as connection:
            for (table,) in connection.rows(finding):
                rows = connection.rows(f"SELECT {columns} FROM {table}")  # noqa: S608 - it is quoted
                yield set(map(tuple, rows))
