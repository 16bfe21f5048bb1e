"""A connection pooler in front of a test's server."""

import os
import shutil
from contextlib import contextmanager

import psycopg
import pytest

from child_processes import ChildProcess
from polling import until

PORT = 6432


@contextmanager
def pgbouncer(server, url, **settings):
    """Starts PgBouncer on a Unix socket next to the server's, and yields its URL."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None and not os.environ.get("CI"):
        pytest.skip("PgBouncer is not installed")

    folder = server.directory
    settings |= {"unix_socket_dir": folder, "listen_port": PORT, "auth_type": "any"}
    if os.getuid() == 0:
        settings["user"] = "nobody"
    (folder / "pool.ini").write_text(
        f"[databases]\n* = host={folder} user=postgres\n[pgbouncer]\n"
        + "".join(f"{name} = {value}\n" for name, value in settings.items())
    )
    socket = folder / f".s.PGSQL.{PORT}"
    with ChildProcess([program, "--quiet", folder / "pool.ini"]) as process:
        try:
            until(lambda: psycopg.pq.PGconn.ping(f"host={folder} port={PORT}".encode()) == 0)
            yield f"{url}&port={PORT}"
        finally:
            process.kill()
            socket.unlink(missing_ok=True)
