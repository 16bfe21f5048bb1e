"""Dumps a deployment from PostgreSQL."""

from __future__ import annotations

import subprocess

from raytx.testing.postgres_server import find_programs


def dump(stores, *tables):
    """Dump the schema or some of its tables, and return a function that restores the dump."""
    url = stores.place.url
    programs = find_programs()
    chosen = [f"--table={url.schema}.{one}" for one in tables] or [f"--schema={url.schema}"]
    script = subprocess.check_output([programs / "pg_dump", *chosen, url.conninfo])
    drop = f"TABLE {url.schema}.{tables[0]}" if tables else f"SCHEMA {url.schema} CASCADE"
    return lambda: subprocess.run(
        [programs / "psql", "-X1", "-v", "ON_ERROR_STOP=1", "-f-", url.conninfo],
        input=f"DROP {drop};\n".encode() + script,
        capture_output=True,
        check=True,
    )
