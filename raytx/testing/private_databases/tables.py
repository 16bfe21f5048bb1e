"""Creates private databases, and gives them their tables from SQL or a migration command."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import psycopg

from raytx.actors.runtime.databases.attributes import has_engine
from raytx.actors.runtime.databases.dialect import POSTGRES
from raytx.errors import DefiniteError, config_error
from raytx.project.env_file import leading_nowhere
from raytx.project.settings import Project
from raytx.storage.postgres.connection import PostgresConnection, describe
from raytx.storage.postgres.url import DatabaseUrl
from raytx.testing.databases.scratch_servers import server_for
from raytx.testing.private_databases.guarded_server import (
    LOOPBACK,
    GuardedServer,
    without_libpq_variables,
)

_HAS_TABLES: Final = """SELECT EXISTS (SELECT FROM pg_class
WHERE relkind IN ('r', 'p') AND oid >= 16384 AND relname !~ '^raytx_')"""
_BLOCKER: Final = """SELECT min(blocker) FROM pg_stat_activity,
unnest(pg_blocking_pids(pid)) blocker WHERE wait_event_type = 'Lock'"""
# libpq asks every server for this role, so any other server than the private one refuses the login.
MIGRATOR: Final = "raytx_private_databases_only"
_OUTPUT_LINES_MAX: Final = 20
_LOOK_EVERY_S: Final = 2.0


def takes_url_from_variable(service: Any) -> bool:
    """Whether only RAYTX_NAME_URL can give this service a PostgreSQL database."""
    if service.uses_django or service.url is not None or has_engine(service):
        return False
    return server_for(service, has_postgres=True, has_mysql=False) == POSTGRES


def database_used_by(service: Any, server: GuardedServer) -> str:
    """Return the name of a service's database if that is on this server, or else ""."""
    with suppress(DefiniteError):
        options = service.connection_options()
        address = options.get("host"), str(options.get("port"))
        if address[0] == str(server.directory):
            return str(options.get("dbname", ""))
        if server.login and address == (LOOPBACK, str(server.port)):
            return str(options.get("dbname", ""))
    return ""


def schema_file_of(service: str, schema: Path | None) -> Path | None:
    """Return the file that fills a service's database. A folder need not have one."""
    if schema is None or not schema.is_dir():
        return schema
    file = schema / f"{service}.sql"
    return file if file.exists() else None


@contextmanager
def connected(server: GuardedServer, database: str) -> Iterator[PostgresConnection]:
    """Connect as the superuser. An error of the server becomes E_CONFIG."""
    url = server.url_of(database)
    try:
        with without_libpq_variables(server):
            connection = PostgresConnection(DatabaseUrl(url, url, "public"), "private")
        with closing(connection):
            yield connection
    except psycopg.Error as error:
        raise config_error(
            f"the private database {database} has failed: {describe(error)}. The server's log is "
            f"{server.directory / 'log'}"
        ) from None


def create_database(server: GuardedServer, name: str) -> bool:
    """Create a database unless it exists, and return whether it is new."""
    with connected(server, "postgres") as connection:
        if connection.rows("SELECT 1 FROM pg_database WHERE datname::text = ?", [name]):
            return False
        connection.script(f'CREATE DATABASE "{name}"')
    return True


def has_tables(server: GuardedServer, database: str) -> bool:
    with connected(server, database) as connection:
        return bool(connection.value(_HAS_TABLES))


def migrate(
    project: Project,
    server: GuardedServer,
    urls: Mapping[str, str],
    warn: Callable[[str], None] = lambda _text: None,
) -> None:
    """Run the project's command, which sees no other databases than those in `urls`."""
    with connected(server, "postgres") as connection:
        if not connection.rows("SELECT 1 FROM pg_roles WHERE rolname::text = ?", [MIGRATOR]):
            connection.script(f"CREATE ROLE {MIGRATOR} SUPERUSER")
    with without_libpq_variables(server):
        variables = leading_nowhere(os.environ)
    variables["PGOPTIONS"] = f"-c role={MIGRATOR}"
    # The command needs this Python's packages, even if its environment is not activated.
    path = [str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)]
    with subprocess.Popen(  # noqa: S602 - the project's own command
        project.migrate,
        shell=True,
        cwd=project.folder,
        env=variables | dict(urls) | {"PATH": os.pathsep.join(path)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
    ) as command:
        try:
            output = _output_of(command, server, warn)
        except BaseException:
            command.kill()
            raise
    if command.returncode:
        last_lines = "\n".join(output.strip().splitlines()[-_OUTPUT_LINES_MAX:])
        raise config_error(
            f"`{project.migrate}` has failed with the status {command.returncode}: correct the "
            f"migration, or `migrate` in pyproject.toml. It must read its URL from "
            f"{' or '.join(urls)}. Its output ends with:\n{last_lines}"
        )


def _output_of(
    command: subprocess.Popen[str], server: GuardedServer, warn: Callable[[str], None]
) -> str:
    """Wait for a command, and explain a wait for a lock, which may never end by itself."""
    blockers = set[object]()
    while True:
        with suppress(subprocess.TimeoutExpired):
            return command.communicate(timeout=_LOOK_EVERY_S)[0]
        with connected(server, "postgres") as connection:
            blocker = connection.value(_BLOCKER)
        if blocker and blocker not in blockers:
            blockers.add(blocker)
            warn(
                f"The migration is waiting for the open transaction of session {blocker}: end it, "
                "for example by restarting your web server."
            )
