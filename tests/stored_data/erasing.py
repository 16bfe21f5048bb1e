"""Runs `raytx forget`, and finds the places where a text is still stored."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from raytx import Operator, TransactionQuery
from raytx.testing.postgres_server import find_programs
from stored_data.clinic import ANN

OF_ANN = TransactionQuery(labels={"patient": ANN})
on_sqlite = pytest.mark.parametrize("data", ["sqlite"], indirect=True)


def places_of(text: str, data: str) -> list[str]:
    """Return the database files that contain a text, or "dump" if a dump of PostgreSQL does."""
    if "://" in data:
        url, _, schema = data.partition("&schema=")
        command = [str(Path(find_programs(), "pg_dump")), "--schema", schema, url]
        dump = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        return ["dump"] if text in dump or text.encode().hex() in dump else []
    # Another process reads the files, because closing them here would release SQLite's locks.
    command = ["grep", "-rlF", "--include=*.sqlite*", text, data]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()


def forget(client, selection=OF_ANN, timeout_s: float = 30, **more) -> list[tuple[str, str]]:
    results = Operator(client, timeout_s).forget(selection, who="dpo", **more)
    return [(one.done, one.code) for one in results]
