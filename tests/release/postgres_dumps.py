"""Stores and restores the samples of data on PostgreSQL, which are dumps of a schema."""

import lzma
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

import psycopg

from needs import on_postgres
from raytx.testing.postgres_server import PostgresServer, find_programs
from release.reading import folder
import shutil
from raytx.storage.system import state_folder

# The samples of data format 3, which have the contents of the directories with the same names.
DUMPS = ("shop_killed", "library")
FOLDER = Path(__file__).parent / "format_3"
# How commit bc56c65 identifies the server that it runs on
_SAME_SERVER = """
UPDATE {name}.histories SET
    origin = extract(epoch FROM pg_postmaster_start_time()) || '/' || '{name}.histories'::regclass::oid,
    lineage = (SELECT system_identifier FROM pg_control_system()) || '/' ||
        left(pg_walfile_name(pg_current_wal_lsn()), 8) || '/' || '{name}.histories'::regclass::oid"""


def with_needs(names: Iterable[str]) -> list[object]:
    """Turn the names of samples into a test's parameters. A dump's name begins with `sql_`."""
    return [on_postgres(name) if name.startswith("sql_") else name for name in names]


def restore(name: str, server: PostgresServer, source: Path = FOLDER) -> str:
    """Restore a dump into a schema of its name; returns the URL."""
    load(name, server, source)
    # An upgrade of raytx is no failover, which would park undecided transactions
    server.sql(_SAME_SERVER.format(name=name))
    return f"{server.url}&schema={name}"


def load(name: str, server: PostgresServer, source: Path) -> None:
    # The mark of an earlier test with this sample would reveal a restore.
    shutil.rmtree(state_folder() / "marks", ignore_errors=True)
    with psycopg.connect(server.url) as connection:
        connection.execute(lzma.decompress((source / f"{name}.sql.xz").read_bytes()))


def restore_in_place(name: str, server: PostgresServer) -> str:
    """Restore a dump of an app with tables of its own; returns the URL."""
    restore(name, server, folder(name))
    return url_with_tables(name, server)


def url_with_tables(name: str, server: PostgresServer) -> str:
    """The URL of a deployment whose app has its own tables in the schema NAME_tables."""
    return f"{server.url}&options=-csearch_path%3D{name}_tables&schema={name}"


def dump(name: str, server: PostgresServer, to: Path) -> None:
    """Dump the schemas of a deployment and of its app."""
    server.sql(f"UPDATE {name}.deployment SET url = ''")
    dump_schemas(name, server, to)


def dump_schemas(name: str, server: PostgresServer, to: Path) -> None:
    script = subprocess.check_output(
        [
            find_programs() / "pg_dump",
            "--no-owner",
            "--rows-per-insert=500",
            "-n",
            f"{name}*",
            server.url,
        ]
    )
    # Without commands of psql
    (to / f"{name}.sql.xz").write_bytes(lzma.compress(re.sub(rb"(?m)^\\.*\n", b"", script)))
