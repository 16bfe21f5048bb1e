"""The scratch databases of `given`, which later scenarios reuse until the process exits."""

from __future__ import annotations

import atexit
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import datetime
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple
from unittest.mock import patch

from raytx.application.app import App
from raytx.errors import config_error
from raytx.project.settings import Project
from raytx.storage.postgres.url import find_url
from raytx.telemetry.event_log import tell_program
from raytx.testing.clock import beginning_at
from raytx.testing.databases.scratch_servers import server_for
from raytx.testing.private_databases.guarded_server import TemporaryServer
from raytx.testing.simulation.databases.real_runs import Servers, on_scratch_databases

if TYPE_CHECKING:
    from raytx.testing.simulation.databases.real_databases import RealDatabases

# Each scenario runs inside these blocks, with which a test runner lifts its guards on databases.
AROUND_SCENARIOS: list[Callable[[], AbstractContextManager[object]]] = []


@contextmanager
def around_scenario() -> Iterator[None]:
    with ExitStack() as stack:
        for block in AROUND_SCENARIOS:
            stack.enter_context(block())
        yield


class DatabaseArguments(NamedTuple):
    """See `given`."""

    schema: Path | Project
    postgres: str
    mysql: str
    ordinary_role: bool = False
    # When the app's opening begins.
    now: datetime | None = None


class _Kept:
    """Only the latest app keeps its databases, because each of them needs several connections."""

    def __init__(self) -> None:
        self._private = ExitStack()
        self._private_url = ""
        self._stack = ExitStack()
        self._latest: tuple[App, DatabaseArguments, RealDatabases] | None = None
        self._told: set[str] = set()

    def databases_of(self, app: App, arguments: DatabaseArguments) -> RealDatabases:
        if self._latest is None or self._latest[:2] != (app, arguments):
            self._latest = None
            self._stack.close()
            servers = self._servers(app, arguments)
            with beginning_at(arguments.now):
                real = self._stack.enter_context(on_scratch_databases(app, servers))
            self._told = set()
            self._latest = app, arguments, real
        _, _, real = self._latest
        return real

    def log_notes(self) -> None:
        """Say once how the latest databases differ from real ones. A warning could fail a test."""
        assert self._latest is not None
        _, _, real = self._latest
        for note in real.notes_on_databases():
            if note not in self._told:
                self._told.add(note)
                tell_program(logging.WARNING, "%s", note)

    def close(self) -> None:
        self._latest = None
        self._private_url = ""
        with self._private:
            self._stack.close()

    def _servers(self, app: App, arguments: DatabaseArguments) -> Servers:
        url = arguments.postgres
        has_mysql = bool(arguments.mysql)
        own = {name: one for name, one in app.databases.items() if name not in app.web_services}
        if not own:
            raise config_error("schema: the app has no DatabaseService: omit the argument")
        for name, service in own.items():
            server = server_for(service, has_postgres=bool(url), has_mysql=has_mysql)
            if server == "mysql" and not has_mysql:
                raise config_error(f"mysql: service {name!r} needs a MySQL server: give its URL")
            if server == "postgres":
                url = url or self._private_server()
        postgres = find_url(url) if url else None
        if url and postgres is None:
            raise config_error("postgres: write a URL, as in postgresql://USER@HOST/DATABASE")
        schema = self._schema(app, arguments.schema)
        return Servers(postgres, arguments.mysql, schema, arguments.ordinary_role)

    def _schema(self, app: App, source: Path | Project) -> Path:
        if not isinstance(source, Project):
            return source
        if not source.migrate:
            if source.schema is None:
                raise config_error("schema: name a `schema` or `migrate` under [tool.raytx]")
            return source.schema
        from raytx.testing.private_databases.for_tests import project_databases  # noqa: PLC0415 - psycopg is an extra

        folder = Path(self._stack.enter_context(TemporaryDirectory()))
        with project_databases(source) as databases:
            return databases.dump_schema(app, folder)

    def _private_server(self) -> str:
        if not self._private_url:
            # Other tests may need libpq's variables, which the server's URL overrides.
            with patch.dict(os.environ):
                server = self._private.enter_context(TemporaryServer().running())
            self._private_url = server.url
        return self._private_url


@cache
def kept() -> _Kept:
    databases = _Kept()
    atexit.register(databases.close)
    return databases
