"""Makes the data in the folder `0.3.0-2847c9d`: a killed deployment on each engine, and its service's own database.

Two flows sleep inside an attempt. The database has a receipt, and two prepared transactions of which one is decided.
From the folder `tests` of this repository, with a Python that has that commit installed:

    PYTHONPATH=. python release/make_2847c9d.py
"""

from __future__ import annotations

import json
import lzma
import os
import signal
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from databases.banks import new_database, sql
from polling import WAIT_S, until
from raytx import Client
from raytx.actors.runtime.databases.connection import RECEIPTS_TABLE
from raytx.actors.runtime.databases.core import DatabaseCore
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.orchestrator.definitions import tx
from raytx.testing.postgres_server import PostgresServer
from release import cinema
from release.make_2762885 import make_directory, make_dump
from release.make_format import KEPT_MS
from release.make_format_4 import write_and_kill
from release.make_format_8 import states
from release.reading import changes, contents, folder

PREPARED = "SELECT coalesce(array_agg(gid), '{}') FROM pg_prepared_xacts WHERE database = current_database()"


def switch(method: str) -> Path:
    """The file that turns a method off in the deployment's actors."""
    return Path(os.environ["CINEMA_SWITCHES"], method)


# The deployment imports its app from here. Its waits last for centuries.
if "CINEMA_SWITCHES" in os.environ:
    tx._DEFAULT_WAIT_MS = KEPT_MS
    finish, commit = DatabaseCore._finish, FlowDriver._commit
    DatabaseCore._finish = lambda *given: switch("finish").exists() or finish(*given)
    FlowDriver._commit = lambda *given: None if switch("commit").exists() else commit(*given)
app = cinema.app


def till(statement: str):
    return sql(os.environ["RAYTX_TILL_URL"], statement)


def write(client: Client, data: Path) -> None:
    write_sleepers(client, data)
    write_prepared(client, data)


def write_sleepers(client: Client, data: Path) -> None:
    assert client.submit("buy", {"guest": "ann", "seats": 1}, key="ann").outcome(WAIT_S).committed
    for guest in ("bob", "cleo"):
        client.submit("invite", {"guest": guest, "seats": 2}, key=guest).waiting().answer(WAIT_S)
    until(lambda: states(data)["ann"], "committed")


def write_prepared(client: Client, data: Path) -> None:
    switch("finish").touch()
    client.submit("buy", {"guest": "dan", "seats": 3}, key="dan")
    until(lambda: states(data).get("dan"), "committing")
    switch("commit").touch()
    client.submit("buy", {"guest": "eve", "seats": 4}, key="eve", deadline_ms=10_000)
    until(lambda: len(till(PREPARED)), 2)


def run_writer(location: str) -> None:
    with tempfile.TemporaryDirectory() as switches:
        written = subprocess.run([sys.executable, sys.argv[0], location], env=os.environ | {"CINEMA_SWITCHES": switches}, check=False)
    assert written.returncode == -signal.SIGKILL, written


def inserts() -> set[str]:
    query = "SELECT array_agg(format('INSERT INTO {0} SELECT (%L::{0}).*', {0})) FROM {0}"
    return {statement for table in ("sales", "raytx_receipts") for statement in till(query.format(table))}


def dump_till() -> list[str]:
    """Return the scripts that rebuild the database. pg_dump omits prepared transactions, so commit each to see its rows."""
    scripts = [cinema.SCHEMA, RECEIPTS_TABLE, *sorted(inserts())]
    for gid in till(PREPARED):
        before = inserts()
        till(f"COMMIT PREPARED '{gid}'")
        scripts.append("; ".join(["BEGIN", *sorted(inserts() - before), f"PREPARE TRANSACTION '{gid}'"]))
    return scripts


def expect(name: str, data: Path, app: str) -> None:
    values = {"found": contents(data, every=True), "changes": changes(data, app), "till": dump_till()}
    (folder(name) / f"{name}.json.xz").write_bytes(lzma.compress(json.dumps(values).encode(), preset=9))


def make(name: str) -> None:
    """Store the data of the app `release.NAME` for both engines. The running script writes it, when given a location."""
    store = partial(expect, app=f"release.{name}:app")
    with tempfile.TemporaryDirectory() as directory, PostgresServer(max_prepared_transactions="64") as server:
        os.environ |= {"XDG_STATE_HOME": directory, "RAYTX_TILL_URL": new_database(server, cinema.SCHEMA)}
        make_directory(Path(directory), name, run_writer, store)
        os.environ["RAYTX_TILL_URL"] = new_database(server, cinema.SCHEMA)
        make_dump(f"sql_{name}", run_writer, store)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        write_and_kill(sys.argv[1], "release.make_2847c9d:app", write)
    make("cinema")
