"""Gives the app's database and web services the URLs and secrets that they lack."""

import base64
import hashlib
import os
import secrets
from contextlib import closing
from pathlib import Path
from typing import Any

from raytx.actors.runtime.databases.attributes import has_engine
from raytx.actors.runtime.databases.connector import has_url, url_variable
from raytx.actors.runtime.databases.dialect import POSTGRES
from raytx.actors.runtime.databases.port import IdleLimit
from raytx.cli.dev.folder import DevFolder
from raytx.cli.dev.private_server import PrivateServer, socket_folder
from raytx.cli.dev.terminal import say
from raytx.orchestrator.application.app import App
from raytx.orchestrator.rpc.http_connections import SECRET_PREFIX
from raytx.orchestrator.storage.postgres.connection import PostgresConnection
from raytx.orchestrator.storage.postgres.url import DatabaseUrl
from raytx.testing.databases.scratch_database import read_script, run_script
from raytx.testing.databases.scratch_servers import server_for


def provide(folder: DevFolder, app: App, schema: Path | None) -> list[str]:
    """Set the missing variables, and return the lines that tell the user about them."""
    IdleLimit.applies = False
    known, variables, lines = folder.notes().variables, {}, []
    if needy := [one for one in app.databases.values() if _needs_database(one, folder)]:
        server = PrivateServer(folder.path)
        server.ensure_running()
        for service in needy:
            url = variables[url_variable(service)] = _database(server, service.name, schema)
            lines.append(f"database  {url_variable(service)}='{url}'")
    for name, service in app.web_services.items():
        variable, url = f"RAYTX_{name.upper()}_SECRET", variables.get(url_variable(service), "")
        needed = [f"DATABASE_URL='{url}'"] if url else []
        if service.secret is None and not os.environ.get(variable):
            new = SECRET_PREFIX + base64.b64encode(secrets.token_bytes(32)).decode()
            variables[variable] = known.get(variable, new)
            needed.append(f"RAYTX_SECRET='{variables[variable]}'")
        if needed:
            lines.append(f"web app   start {name} with {' '.join(needed)}")
    os.environ.update(variables)
    folder.note(variables=variables)
    return lines


def _needs_database(service: Any, folder: DevFolder) -> bool:
    # The user may have exported the URL that an earlier run has printed.
    if os.environ.get(url_variable(service), "").endswith(f"={socket_folder(folder.path)}"):
        return True
    if service.uses_django or has_url(service) or has_engine(service):
        return False
    return server_for(service, has_postgres=True, has_mysql=False) == POSTGRES


def _database(server: PrivateServer, name: str, schema: Path | None) -> str:
    """Create and fill a database once. Its comment is the digest of the SQL that has filled it."""
    comment = "coalesce(shobj_description(oid, 'pg_database'), '')"
    filled = server.sql(f"SELECT {comment} FROM pg_database WHERE datname = '{name}'")  # noqa: S608 - a service's name is an identifier
    if filled is None:
        server.sql(f'CREATE DATABASE "{name}"')
    url, file = (
        server.url_of(name),
        schema / f"{name}.sql" if schema and schema.is_dir() else schema,
    )
    if file is None or (file != schema and not file.exists()):
        if filled is None:
            remedy = f"write {file}" if file else "give --schema"
            say(f"The database of {name} is empty: {remedy}, or run your migrations.", "yellow")
        return url
    script = read_script(file)
    digest = hashlib.sha256(script.encode()).hexdigest()
    if not filled:
        with closing(PostgresConnection(DatabaseUrl(url, url, "public"), "dev")) as connection:
            run_script(connection, f"{script}\n;COMMENT ON DATABASE \"{name}\" IS '{digest}'", file)
    elif filled != digest:
        say(f"{file} has changed. To apply it, press Ctrl-C and start with --fresh.", "yellow")
    return url
