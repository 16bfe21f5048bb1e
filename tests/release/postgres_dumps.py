"""Data format 3, a schema in PostgreSQL: dumps with the content of two stored directories.

`PYTHONPATH=tests python -m release.postgres_dumps` made them; a later format gets dumps of its own.
"""

import lzma
import re
import subprocess
import tempfile
from pathlib import Path

import psycopg

from raytx.loadgen.cli import cli
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.testing.postgres_server import PostgresServer, find_programs
from release.reading import unpack

DUMPS = ("shop_killed", "library")
FOLDER = Path(__file__).parent / "format_3"


def restore(name: str, server: PostgresServer) -> str:
    """Restore a dump into a schema of its name; returns the URL."""
    with psycopg.connect(server.url) as connection:
        connection.execute(lzma.decompress((FOLDER / f"{name}.sql.xz").read_bytes()))
    return f"{server.url}&schema={name}"


def make(name: str, server: PostgresServer, scratch: Path) -> None:
    place = place_at(f"{server.url}&schema={name}")
    assert not cli(["copy", str(unpack(name, scratch)), place.data], standalone_mode=False)
    # So that it has what owners leave too
    place.open_log("first").close()
    for service in place.manifest().services:
        place.open_service(service, "first").close()
    server.sql(f"UPDATE {name}.deployment SET url = ''")
    dump = subprocess.check_output([find_programs() / "pg_dump", "--no-owner", "--rows-per-insert=500", "-n", name, server.url])
    # Without commands of psql
    (FOLDER / f"{name}.sql.xz").write_bytes(lzma.compress(re.sub(rb"(?m)^\\.*\n", b"", dump)))


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    with PostgresServer() as running, tempfile.TemporaryDirectory() as directory:
        for one in DUMPS:
            make(one, running, Path(directory))
