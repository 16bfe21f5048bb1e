"""Runs the three services on this machine, each with a database in a temporary PostgreSQL."""

import base64
import os
import secrets
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg

from raytx.testing.postgres_server import PostgresServer

HERE = Path(__file__).parent
UVICORN = "uvicorn --log-level warning --fd {fd} {app}"
GUNICORN = "gunicorn --log-level warning --workers 2 --threads 8 --bind fd://{fd} {app}"
COMMANDS = {"inventory": UVICORN, "payment": GUNICORN, "shipping": GUNICORN}


class WebServer:
    """One service: its database, the two roles that use it, and its processes."""

    def __init__(self, name: str, postgres: PostgresServer, listener: socket.socket) -> None:
        self.name = name
        self.postgres = postgres
        self.listener = listener
        self.base_url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        self.secret = f"whsec_{base64.b64encode(secrets.token_bytes(32)).decode()}"
        self.replicas: list[subprocess.Popen[bytes]] = []

    def url(self, role: str) -> str:
        return f"postgresql://{role}@/{self.name}?host={self.postgres.directory}"

    def create_database(self) -> None:
        name = self.name
        self.postgres.sql(f"CREATE ROLE {name} LOGIN")
        self.postgres.sql(f"CREATE DATABASE {name} OWNER {name}")
        self.sql((HERE / f"{name}.sql").read_text(), role=name)
        # raytx's role has no rights on the service's own tables.
        self.sql(
            f"CREATE ROLE raytx_{name} LOGIN; GRANT CREATE ON SCHEMA public TO raytx_{name}; "
            f"GRANT raytx_{name} TO {name}"
        )

    def sql(self, statement: str, role: str = "postgres") -> list[Any]:
        with psycopg.connect(self.url(role), autocommit=True) as db:
            cursor = db.execute(statement.encode())
            return cursor.fetchall() if cursor.description else []

    def start(self, attribute: str = "app") -> subprocess.Popen[bytes]:
        """Start a replica. All replicas accept connections from the same socket."""
        fd = self.listener.fileno()
        command = COMMANDS[self.name].format(fd=fd, app=f"{self.name}:{attribute}").split()
        environment = {
            "DATABASE_URL": self.url(self.name).replace("://", "+psycopg://"),
            "PGHOST": str(self.postgres.directory),
            "PGUSER": self.name,
            "PGDATABASE": self.name,
            "RAYTX_SECRET": self.secret,
        }
        replica = subprocess.Popen(
            [sys.executable, "-m", *command],
            cwd=HERE,
            env=os.environ | environment,
            pass_fds=[fd],
            process_group=0,
        )
        self.replicas.append(replica)
        return replica

    def wait_until_serving(self) -> None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            opener.open(self.base_url, timeout=60).close()
        except urllib.error.HTTPError as not_found:
            not_found.close()

    def kill(self, *replicas: subprocess.Popen[bytes]) -> None:
        """Kill these replicas, or all of them, together with their workers."""
        for replica in replicas or list(self.replicas):
            with suppress(ProcessLookupError):
                os.killpg(replica.pid, signal.SIGKILL)
            replica.wait()
            self.replicas.remove(replica)


@contextmanager
def running_services() -> Iterator[dict[str, WebServer]]:
    """Start everything, and set the environment variables through which raytx finds it."""
    settings = {"max_prepared_transactions": "64", "max_connections": "300"}
    with PostgresServer(**settings) as postgres, ExitStack() as stack:
        servers = {}
        for name in COMMANDS:
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            server = servers[name] = WebServer(name, postgres, listener)
            stack.callback(server.kill)
            server.create_database()
            server.start()
            os.environ[f"RAYTX_{name.upper()}_BASE_URL"] = server.base_url
            os.environ[f"RAYTX_{name.upper()}_SECRET"] = server.secret
            os.environ[f"RAYTX_{name.upper()}_URL"] = server.url(f"raytx_{name}")
        for server in servers.values():
            server.wait_until_serving()
        yield servers
